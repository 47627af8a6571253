"""The action `unused` discards the impressions of a response, or of one item."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

CLICK = (LabelSpec("click", "click", 10),)
SHOWN = pa.record_batch({"request_id": [*"aabb"], "item": [1, 2, 1, 2], "event_ts_us": [5] * 4})


def reports(*entries: tuple[str | None, Any]) -> pa.RecordBatch:
    rows = [{"request_id": request, "item": item} for request, item in entries]
    return pa.RecordBatch.from_pylist(
        [{**row, "action": "unused", "event_ts_us": 6} for row in rows]
    )


def join_to_rows(joiner: Joiner, *steps: tuple[Any, Any], columns: Sequence[str] = ()) -> list[Any]:
    joined = [joiner.step(*step, 0) for step in steps] + [joiner.step(None, None, AFTER_ALL)]
    rows = [
        row
        for result in joined
        if result.examples is not None
        for row in result.examples.to_pylist()
    ]
    return [tuple(row[name] for name in ("request_id", "item", *columns)) for row in rows]


@pytest.mark.parametrize("is_early", [False, True])
def test_unused_action_discards_a_request_or_one_item(*, is_early: bool) -> None:
    joiner = Joiner(JoinSpec(CLICK))
    steps = [(SHOWN, None), (None, reports(("a", None), ("b", "2"), (None, None)))]
    assert join_to_rows(joiner, *steps[:: -1 if is_early else 1], (SHOWN, None)) == [("b", 1)]
    counts = joiner.counts
    assert (counts.discarded, counts.duplicates, counts.unusable_actions) == (3, 4, 1)
    assert counts.waiting_count == joiner.waiting == 0


def test_early_unused_action_also_suppresses_fake_negatives_and_view_counts() -> None:
    spec = JoinSpec(CLICK, "fake_negatives", tallied=frozenset({"request_id", "item"}))
    steps = (None, reports(("a", None), ("b", 2))), (SHOWN, None)
    assert join_to_rows(Joiner(spec), *steps, columns=["tally"]) == [
        ("b", 1, "shown"),
        ("b", 1, "not"),
    ]


@pytest.mark.parametrize(("policy", "written"), [("wait", 2), ("fake_negatives", 4)])
def test_unused_action_warns_if_the_examples_are_already_written(policy, written) -> None:
    joiner = Joiner(JoinSpec(CLICK, policy))
    assert len(join_to_rows(joiner, (SHOWN, None), (None, reports(("a", None))))) == written
    assert any("will_report" in warning for warning in joiner.warnings) == (written == 4)


def test_label_on_the_unused_action_takes_precedence_over_discarding() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("unused", "unused", 10),)))
    found = join_to_rows(joiner, (SHOWN, reports(("b", 2))), columns=["unused"])
    assert found == [("a", 1, 0), ("a", 2, 0), ("b", 1, 0), ("b", 2, 1)]
