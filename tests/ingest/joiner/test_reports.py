"""Candidates that wait for a report become examples only if they are reported, at the reported position."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import restore_joiner, with_label_settings
from trilith.ingest.joiner.records import AFTER_ALL, JoinCounts
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges
from trilith.ingest.sources.nested.json_columns import json_column

CLICK = (LabelSpec("click", "click", 100),)
AT_ONCE = JoinSpec(CLICK, "fake_negatives")
SPECS = [JoinSpec(CLICK), JoinSpec(CLICK, "drop", 50), JoinSpec(CLICK, "two_windows", 5), AT_ONCE]
MINUTE_US = 60_000_000


def record(request, at_us=5, **fields):
    return {"request_id": request, "event_ts_us": at_us, **fields}


def candidates(request, at_us=5):
    """The items 0 to 4, of which the server chose the first three."""
    return [
        record(request, at_us, item=item, position_before_report=place, propensity=0.5)
        for item, place in enumerate([0, 1, 2, -1, -1])
    ]


def report(request, items, at_us=6):
    return record(request, at_us, action="shown_items", items=items)


def batch(rows):
    names = dict.fromkeys(name for row in rows for name in row)
    columns = {name: json_column([row.get(name) for row in rows]) for name in names}
    return pa.record_batch(columns) if rows else None


def step(joiner, rows, watermark_us=0):
    shown, acted = ([row for row in rows if ("action" in row) == kind] for kind in (False, True))
    return joiner.step(batch(shown), batch(acted), watermark_us)


def output_rows(joined, *columns):
    rows = [] if joined.examples is None else joined.examples.to_pylist()
    return [tuple(row.get(name) for name in columns) for row in rows]


def test_only_shown_items_are_written_and_reordered_ones_lose_their_propensity():
    joiner, columns = Joiner(AT_ONCE), ("item", "position", "propensity")
    assert output_rows(step(joiner, [*candidates("a"), record("plain", item=9)]), "item") == [(9,)]
    found = output_rows(step(joiner, [report("a", [0, "4", None, 1, 0])]), *columns)
    assert found == [(0, 0, 0.5), (4, 1, None), (1, 3, None)]
    longer = step(joiner, [report("a", [0, 4, None, 1, 0, 3])])
    assert output_rows(longer, *columns) == [(3, 5, None)]
    assert step(joiner, [], AFTER_ALL).examples is None
    assert joiner.counts == JoinCounts(
        impressions=5,
        examples=5,
        candidates=5,
        reports=2,
        candidates_shown=4,
        candidates_not_shown=1,
    )


@pytest.mark.parametrize("how", ["steps", "restarts", "one reversed step"])
@pytest.mark.parametrize(
    ("lists", "positions"),
    [
        ([[0, 1], [2, 3], [4]], [0, 1, 2, 3, 4]),
        ([[0, 1], [2, 3], [0, 1], [2, 3], [4]], [0, 1, 2, 3, 4]),
        ([[0, 1], [2, 3], [0, 1, 2, 3, 4]], [0, 1, 2, 3, 4]),
        ([[0, 1], [1, 2], [1, 2, 3]], [0, 1, 2, 3]),
        ([[0, None], [1, 7], [None, 2]], [0, 2, 5]),
        ([[0, 1], [None, None, 2, 3]], [0, 1, 2, 3]),
        ([[0, None, 1], [0, 2, 1], [3]], [0, 2, 1, 3]),
        ([[], [0], [], [1]], [0, 1]),
    ],
)
def test_later_shown_items_report_continues_the_positions_of_earlier_ones(
    tmp_path, how, lists, positions
):
    steps = [
        [report("a", items, 6 + at), report("b", [1, 0], 6 + at)] for at, items in enumerate(lists)
    ]
    if how == "one reversed step":
        steps = [[row for rows in reversed(steps) for row in rows]]
    joiner, found = Joiner(AT_ONCE), []
    for rows in [candidates("a") + candidates("b"), *steps]:
        is_restarted = how == "restarts"
        joined = (
            restarted_step(tmp_path, AT_ONCE, rows, 0)[0] if is_restarted else step(joiner, rows)
        )
        found += output_rows(joined, "request_id", "item", "position")
    assert sorted(found) == [
        *(("a", *pair) for pair in enumerate(positions)),
        ("b", 0, 1),
        ("b", 1, 0),
    ]


def test_shown_items_report_extends_one_restored_without_its_length():
    joiner = Joiner(AT_ONCE)
    saved = step(Joiner(AT_ONCE), [report("a", [0, 1])]).acted
    joiner.restore_actions(saved._replace(values=np.array([0.0, 0.0, 1.0])))
    step(joiner, candidates("a"))
    found = output_rows(step(joiner, [report("a", [0, 1, 2])]), "item", "position", "propensity")
    assert found == [(2, 2, 0.5)]


def test_item_listed_twice_keeps_the_propensity_of_its_slate_candidate():
    unchosen = record("a", item=0, position_before_report=-1, propensity=None)
    joined = step(Joiner(AT_ONCE), [unchosen, *candidates("a"), report("a", [0])])
    assert output_rows(joined, "item", "propensity") == [(0, 0.5)]


@pytest.mark.parametrize(
    ("early", "late", "counts"),
    [
        (candidates("a"), [], (1, 0, 0)),
        (candidates("a"), [report("a", [0])], (1, 1, 0)),
        ([*candidates("a"), report("a", [])], [], (0, 0, 0)),
        ([*candidates("a"), record("a", action="unused")], [], (0, 0, 0)),
        ([*candidates("a"), report("a", [0, 7, 8])], [], (0, 1, 0)),
        ([record("a", item=0), report("a", [])], [], (0, 1, 0)),
        ([report("a", None), report(None, [0, 1])], [], (0, 0, 2)),
        ([record("a", action="shown_items")], [], (0, 0, 1)),
    ],
)
def test_missing_unmatched_and_invalid_shown_items_reports_are_counted(early, late, counts):
    joiner = Joiner(AT_ONCE)
    step(joiner, early, 200)
    assert step(joiner, late, MINUTE_US).examples is None
    found = joiner.counts
    assert (found.reports_missing, found.reports_unmatched, found.unusable_actions) == counts


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("steps", "items", "missing"),
    [
        ([candidates("a"), candidates("a")], [], 1),
        ([candidates("a")[:2], candidates("a")[2:]], [], 1),
        ([candidates("a"), [report("a", [0])], candidates("a")], [], 1),
        ([[*candidates("a"), report("a", [0])], candidates("a")], [0], 0),
        ([[*candidates("a")[:2], report("a", [0, 4])], candidates("a")], [0, 4], 0),
    ],
)
def test_candidates_that_arrive_after_their_request_expired_count_once(
    tmp_path, monkeypatch, restarts, steps, items, missing
):
    monkeypatch.setattr("trilith.ingest.joiner.entries._FEWEST", 8)
    joiner, found = Joiner(AT_ONCE), []
    for number, rows in enumerate(steps):
        # The table drops its finished entries to make space for the other request.
        for own in rows, candidates(f"b{number}", 190) * 10:
            if restarts:
                joined, joiner = restarted_step(tmp_path, AT_ONCE, own, 200)
            else:
                joined = step(joiner, own, 200)
            found += [item for (item,) in output_rows(joined, "item")]
    counts = joiner.counts
    assert (found, counts.reports_missing, counts.impressions) == (items, missing, len(items))


def test_candidates_indistinguishable_from_duplicates_count_as_too_late():
    joiner = Joiner(replace(AT_ONCE, remember_us=50))
    for watermark_us in 155, 156, 156:
        step(joiner, candidates("a"), watermark_us)
    counts = joiner.counts
    assert (counts.reports_missing, counts.too_late, counts.waiting_count) == (1, 5, 0)


def test_shown_items_report_is_joined_with_candidates_that_arrive_later():
    joiner = Joiner(AT_ONCE)
    step(joiner, [report("a", [3])], MINUTE_US)
    assert output_rows(step(joiner, candidates("a")), "item") == [(3,)]


@pytest.mark.parametrize("action", ["shown", "shown_items"])
def test_label_on_a_reserved_action_works(action):
    joiner = Joiner(JoinSpec((LabelSpec("seen", action, 10),)))
    rows = [record("a", item=1), record("a", item=1, action=action, items=[2])]
    assert output_rows(step(joiner, rows, AFTER_ALL), "item", "seen") == [(1, 1)]


def restarted_step(folder, spec, rows, watermark_us, part=0, parts=1):
    """Restore a joiner, run one step and commit it. Return the step's output and the joiner."""
    with closing(JoinStore(folder)) as store:
        state, changes = store.state() or JoinState(), PendingChanges()
        joiner = restore_joiner(spec, state, store, part, parts)
        *eras, era = with_label_settings(state, spec, joiner.segments.newest).eras
        changes.add(joined := step(joiner, rows, watermark_us))
        eras = (*eras, replace(era, watermark_us=joiner.watermark_us))
        state = JoinState(watermark_us=joiner.watermark_us, counts=joiner.counts, eras=eras)
        newest = joiner.segments.newest
        store.commit(
            state, changes, None, newest=newest, full=[], oldest_us=joiner.dedup_horizon_us
        )
    return joined, joiner


@pytest.mark.parametrize("seed", range(len(SPECS)))
def test_shown_items_reports_give_the_same_output_as_logging_only_shown_items(tmp_path, seed):
    """Records are duplicated and shuffled, and each of two joiners restarts after every step."""
    rng = np.random.default_rng(seed)
    spec = replace(SPECS[seed], tallied=frozenset({"request_id", "item", "position"}))
    sent, direct = [], []
    for at_us in range(0, 300, 5):
        request, items = f"r{at_us}", rng.permutation(5)[: rng.integers(5)].tolist()
        shown = [record(request, at_us, item=item, position=n) for n, item in enumerate(items)]
        clicks = [record(request, at_us + 9, item=item, action="click") for item in items[1:2]]
        if at_us % 50 == 0:
            sent += candidates(request, at_us)
            continue
        direct += shown + clicks
        announced = [*candidates(request, at_us), report(request, items, at_us + 1)]
        sent += clicks + (announced if at_us % 15 else shown)
    sent += sent[::4]
    arrivals = [(row["event_ts_us"] + rng.integers(30)) // 20 for row in sent]
    columns, found = ("request_id", "item", "position", "click", "tally", "corrects"), Counter()
    missing = 0
    for part in range(2):
        for number in range(18):
            rows = [row for row, arrival in zip(sent, arrivals, strict=True) if arrival == number]
            until_us = 20 * number - 10 if number < 17 else AFTER_ALL
            joined, joiner = restarted_step(tmp_path / str(part), spec, rows, until_us, part, 2)
            found.update(output_rows(joined, *columns))
        assert joiner.counts.reports_unmatched == joiner.counts.waiting_count == joiner.waiting == 0
        assert joiner.segments.n_bytes == 0
        missing += joiner.counts.reports_missing
    assert found == Counter(output_rows(step(Joiner(spec), direct, AFTER_ALL), *columns))
    assert missing == 6


def test_pending_candidates_survive_a_restart_with_different_join_settings(tmp_path):
    waits = JoinSpec((LabelSpec("buy", "buy", 200), *CLICK))
    restarted_step(tmp_path, AT_ONCE, [*candidates("a"), report("b", [4])], 10)
    restarted_step(tmp_path, waits, [*candidates("b", 7), report("a", [2])], 20)
    joined, _ = restarted_step(tmp_path, waits, [], AFTER_ALL)
    assert output_rows(joined, "request_id", "item") == [("a", 2), ("b", 4)]
