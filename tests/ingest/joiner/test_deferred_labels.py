"""A deferred label is written once, when its own window ends, and does not delay the example."""

from contextlib import closing
from dataclasses import replace

import pytest

from tests.ingest.joiner.test_dictionary_model import Durable
from tests.ingest.joiner.test_reports import output_rows, record
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

CLICK = LabelSpec("click", "click", 100)
WATCH = LabelSpec("watch", "watch", 300, "largest", is_deferred=True, given=("click",))
BUY = LabelSpec("buy", "buy", 1_000, is_deferred=True, given=("click",))
SPEC = JoinSpec((CLICK, WATCH, BUY), remember_us=50, tallied=frozenset({"item"}))


def shown(items, at_us=0):
    return [record("a", at_us, item=item) for item in items]


def action(name, item, at_us, value=1):
    return record("a", at_us, item=item, action=name, value=value)


def written(durable, rows, watermark_us):
    """Return the label, item and value of each final label that a step writes."""
    examples = durable.step(rows, watermark_us).examples
    return [
        (label := row.get("tally_label") or "click", row["item"], row[label])
        for row in ([] if examples is None else examples.to_pylist())
        if row["tally"] in ("not", "labeled")
    ]


@pytest.mark.parametrize("late_us", [0, 500])
@pytest.mark.parametrize("restarts", [False, True])
def test_each_label_is_written_once_when_its_window_ends(tmp_path, restarts, late_us):
    spec = replace(SPEC, late_us=late_us)
    steps = [
        ([*shown(range(3)), action("click", 0, 5), action("click", 1, 5)], 100, []),
        ([action("watch", 0, 100, 7)], 101, [("click", 0, 1), ("click", 1, 1), ("click", 2, 0)]),
        ([action("watch", 0, 250, 9), *shown(range(3))], 300, []),
        ([], 301, [("watch", 0, 9), ("watch", 1, None)]),
        ([action("watch", 1, 290), action("buy", 1, 900)], 1_000, []),
        ([], 1_001, [("buy", 0, 0), ("buy", 1, 1)]),
        (shown(range(3)), 5_000, []),
    ]
    with closing(Durable(tmp_path, spec)) as durable:
        for rows, watermark_us, expected in steps:
            if restarts:
                durable.restart(spec)
            assert written(durable, rows, watermark_us) == expected
        counts = durable.joiner.counts
        assert (counts.examples, counts.actions_late, durable.joiner.waiting) == (3, 1, 0)


def test_only_its_own_record_has_a_deferred_label(tmp_path):
    rows = [*shown([0]), action("click", 0, 5), action("buy", 0, 6), action("watch", 0, 7)]
    with closing(Durable(tmp_path, SPEC)) as durable:
        records = output_rows(durable.step(rows, 200), "tally", "buy", "watch")
    assert records == [(kind, None, None) for kind in ("shown", "acted", "not")]


def test_changed_windows_and_order_neither_repeat_nor_lose_a_label(tmp_path):
    with closing(Durable(tmp_path, SPEC)) as durable:
        assert (
            len(written(durable, [*shown([0]), action("click", 0, 5), action("buy", 0, 6)], 400))
            == 2
        )
        labels = CLICK, replace(BUY, window_us=200), replace(WATCH, window_us=2_000)
        durable.restart(replace(SPEC, labels=labels))
        assert written(durable, [], 400) == [("buy", 0, 1)]
        durable.restart(SPEC)
        assert written(durable, [], 5_000) == []


def test_added_label_covers_only_the_impressions_that_still_wait(tmp_path):
    rows = [*shown([0]), *shown([1], 150), action("click", 0, 5), action("click", 1, 160)]
    with closing(Durable(tmp_path, replace(SPEC, labels=(CLICK,), late_us=500))) as durable:
        assert written(durable, rows, 200) == [("click", 0, 1)]
        durable.restart(replace(SPEC, labels=(CLICK, BUY)))
        assert written(durable, [action("buy", 1, 300)], 5_000) == [("click", 1, 1), ("buy", 1, 1)]
