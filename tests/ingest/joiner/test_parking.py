"""A joiner that keeps most of its table on disk writes exactly what one in memory writes."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.test_reports import candidates, record, report, restarted_step, step
from tests.more import extra_cases
from trilith.ingest.joiner import entries, parked, store
from trilith.ingest.joiner.database import Database
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.parked import ROW, ParkedRows
from trilith.ingest.joiner.process import restore_joiner
from trilith.ingest.joiner.records import AFTER_ALL, NewImpressions
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges

LABELS = (LabelSpec("click", "click", 300, delay=True), LabelSpec("stars", "rate", 400, "last"))
SPECS = [
    JoinSpec(LABELS),
    JoinSpec(LABELS, "drop", 200),
    JoinSpec(LABELS, "two_windows", 100),
    JoinSpec(LABELS[:1], "fake_negatives"),
]


def shrink(monkeypatch, limit):
    monkeypatch.setattr(entries, "_FEWEST", 8)
    monkeypatch.setattr(entries, "_LOWEST_LIMIT", limit)
    monkeypatch.setattr(entries, "_PARKED_AT_ONCE", 64)
    monkeypatch.setattr(parked, "_SHORTEST_TICK_US", 16)
    monkeypatch.setattr(parked, "_VALUES_AT_ONCE", 8)
    monkeypatch.setattr(parked, "_ADDRESSES_AT_ONCE", 50)


def traffic(seed):
    """Return steps with equal times, retried requests, reports, and early, late and unmatched actions."""
    rng, sent = np.random.default_rng(seed), []
    for number in range(150):
        name, at_us = f"r{number}", number // 3 * 10 - 100
        if number % 3:
            times_us = [at_us] if number % 5 else [at_us, at_us + 90]
            sent += [record(name, time_us, item=item) for time_us in times_us for item in range(4)]
        else:
            sent += [*candidates(name, at_us), report(name, [3, 1, 0], at_us + number % 100)]
        for item, delay, value in rng.integers(5, size=(4, 3)).tolist():
            action = "rate" if value % 2 else "click"
            sent.append(record(name, at_us + 70 * delay, item=item, action=action, value=value / 3))
    steps = [([], 70 * number - 100) for number in range(13)]
    for row in sent:
        steps[(row["event_ts_us"] + 100 + rng.integers(60)) // 70][0].append(row)
    return [*steps, ([], AFTER_ALL)]


def output(folder, spec, steps, restarts):
    if restarts:
        joined, (*_, joiner) = zip(*(restarted_step(folder, spec, *s) for s in steps), strict=True)
    else:
        with closing(JoinStore(folder)) as opened:
            joiner = restore_joiner(spec, JoinState(), opened, 0, 1)
            joined = [step(joiner, *arguments) for arguments in steps]
    # An action is late instead of alone for as long as its finished impression stays in the table.
    counts = replace(joiner.counts, actions_late=0, actions_alone=0)
    return [result.examples for result in joined], counts


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("seed", [*range(4), *extra_cases((n,) for n in range(4, 40))])
def test_spilling_to_disk_changes_neither_examples_nor_their_order(
    tmp_path, monkeypatch, seed, restarts
):
    spec = replace(SPECS[seed % 4], remember_us=1_000, tallied=frozenset({"request_id", "item"}))
    wanted = output(tmp_path / "large", spec, traffic(seed), restarts)
    shrink(monkeypatch, 16)
    if seed % 3 == 0:  # distant ticks share addresses
        monkeypatch.setattr(parked, "_TICK_MASK", 7)
        monkeypatch.setattr(parked, "_TICK_BITS", 3)
        monkeypatch.setattr(parked, "_HASH_BITS", 61)
    assert output(tmp_path / "small", spec, traffic(seed), restarts) == wanted
    assert sorted(path.name for path in (tmp_path / "small").iterdir()) == ["data.mdb", "lock"]


def test_in_memory_join_table_and_spill_index_stay_bounded(tmp_path, monkeypatch):
    shrink(monkeypatch, 400)
    monkeypatch.setattr("trilith.ingest.joiner.joiner.MOST_EXAMPLES", 100)
    with closing(JoinStore(tmp_path)) as opened:
        spec = JoinSpec((LabelSpec("click", "click", 2_000),), remember_us=100)
        joiner = restore_joiner(spec, JoinState(), opened, 0, 1)
        table = joiner._entries
        for now_us in range(0, 9_000, 100):
            rows = [record(f"r{now_us + n // 10}", now_us + n // 10, item=n) for n in range(100)]
            step(joiner, *((rows, now_us) if now_us < 6_000 else ([], AFTER_ALL)))
            assert len(table.low) < 800
            assert len(table._parked._older) + len(table._parked._recent) < 250
    assert joiner.counts.examples == 6_000


@pytest.mark.parametrize("disorder", [1, 5_000, 500_000])
def test_step_advances_the_watermark_to_the_due_time_of_its_last_example(disorder):
    numbers = np.arange(50_000)
    times_us = numbers + np.random.default_rng(0).integers(disorder, size=len(numbers))
    joiner = Joiner(JoinSpec(LABELS))
    joiner.step(pa.record_batch({"request_id": numbers, "event_ts_us": times_us}), None, AFTER_ALL)
    assert joiner.watermark_us == np.sort(times_us)[1 << 14] + 400


def test_load_columns_decodes_only_slices_with_requested_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "_SLICE_BYTES", 81)
    decoded, decode = [], store._decode_rows
    monkeypatch.setattr(store, "_decode_rows", lambda data: decoded.append(data) or decode(data))
    with closing(JoinStore(tmp_path)) as opened:
        for numbers in np.arange(200).reshape(2, -1):
            changes = PendingChanges()
            shown = NewImpressions(0, np.zeros((100, 2), np.uint64), numbers, numbers < 0)
            changes.shown.append((shown, pa.record_batch({"n": numbers})))
            opened.commit(JoinState(), changes, None, newest=0, full=(), oldest_us=0)
        places = [199, 3, 3, *range(100, 110), 9]
        assert opened.load_columns(0, np.array(places, np.int32))["n"].to_pylist() == places
    assert len(decoded) == 3


@pytest.mark.parametrize("count", [1, 8, 9, 200])
def test_spilled_rows_round_trip_with_or_without_compression(tmp_path, count):
    rows = np.zeros(2 * count, ROW)
    rows["low"] = np.random.default_rng(count).integers(1 << 62, size=len(rows))
    with closing(Database(tmp_path / "parked", is_temporary=True)) as database:
        parked = ParkedRows(database, 1_000_000)
        parked.add(rows[:count])
        parked.add(rows[count:])
        [first] = parked.take(np.array([[rows["low"][0], 0]], np.uint64))
        assert first.tobytes() + parked.take_due(0, 1).tobytes() == rows.tobytes()


def test_impressions_with_string_views_are_written_in_any_order():
    shown = {"request_id": pa.array(["a", "b"], pa.string_view()), "event_ts_us": [2, 1]}
    examples = Joiner(JoinSpec(LABELS)).step(pa.record_batch(shown), None, AFTER_ALL).examples
    assert examples["request_id"].to_pylist() == ["b", "a"]
