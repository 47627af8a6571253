"""Each part of the joiner on its own: merging, tables, segments, reloading and the saved state."""

from __future__ import annotations

import io
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.joiner import segments as segments_module
from trilith.ingest.joiner.database import keys_between
from trilith.ingest.joiner.entries import JoinEntries
from trilith.ingest.joiner.examples import DueExamples, merge_by_due_time
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.recent_times import RecentTimes
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    NewImpressions,
    event_times,
    mark_as_external,
    with_timestamps,
)
from trilith.ingest.joiner.reloading import SavedImpressions
from trilith.ingest.joiner.segments import Segments
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.status import JoinStallDetector
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges
from trilith.ingest.joiner.written_keys import WrittenKeys
from trilith.model.assembly.event_time import EventTimeSpec

CLICK = LabelSpec("click", "click", 10)


@pytest.mark.parametrize(
    ("batches", "expected"),
    [
        ([[5, 6], [1, 2]], [2, 3, 0, 1]),
        ([[5, 6], [1, 5]], [2, 0, 3, 1]),
        ([[1, 9], [2, 3], [4, 10]], [0, 2, 3, 4, 1, 5]),
        ([[-7, -5], [-9, -6]], [2, 0, 3, 1]),
        ([[2, 1, 1]], [1, 2, 0]),
    ],
)
def test_examples_are_merged_by_time_and_ties_keep_their_order(batches, expected):
    numbers = iter(range(9))
    due = [
        DueExamples(pa.record_batch({"n": [next(numbers) for _ in at_us]}), np.array(at_us))
        for at_us in batches
    ]
    assert (merge_by_due_time(due)["n"].to_pylist(), merge_by_due_time([])) == (expected, None)


def test_zero_delay_action_is_joined_and_impression_weight_is_kept():
    label = LabelSpec("click", "click", 10, delay=True)
    joiner, shown = Joiner(JoinSpec((label,))), {"request_id": ["r"], "event_ts_us": [5]}
    found = joiner.step(
        pa.record_batch(shown), pa.record_batch({**shown, "action": ["click"]}), AFTER_ALL
    ).examples
    assert found.to_pylist() == [
        {"request_id": "r", "event_ts_us": 5, "click": 1, "click_delay_us": 0}
    ]
    joiner = Joiner(JoinSpec((CLICK,), "fake_negatives"))
    impressions = pa.record_batch({**shown, "score": [0.75], "weight": [3.0]})
    found = joiner.step(impressions, pa.record_batch({**shown, "action": ["click"]}), 0).examples
    assert (found["weight"].to_pylist(), joiner.spec.remember_us) == ([3, 12], 3_600_000_000)


def test_missing_or_unreadable_time_column_gives_no_event_time():
    assert event_times(pa.record_batch({"request_id": ["r"]}), 9)[1].tolist() == [False]
    records, spec = {"event_ts_us": [5, 5], "at": [{"a": 1}, None]}, EventTimeSpec("at", "s")
    assert with_timestamps(pa.record_batch(records), spec)["at"].cast(pa.int64()).to_pylist() == [
        None,
        5,
    ]
    marked = mark_as_external(pa.record_batch({"a": [1], "tally": ["shown"], "z": [2]}))
    assert (marked.schema.names, marked["tally"].to_pylist()) == (["a", "z", "tally"], ["outside"])


def test_stall_timer_resets_after_a_compilation_or_a_failure():
    clock = ManualClock(1_000_000)
    watch = JoinStallDetector(clock)
    watch.mark_started(25.0)
    clock.advance_s(30.0)
    watch._record_compilation()
    clock.advance_s(6.0)
    assert watch.state.stalled_s == 6
    watch.record_failure("full")
    assert watch.state.stalled_s == 0


def test_a_segment_is_full_at_8192_rows_or_a_mib():
    for kind, rows in ((np.int8, 8_192), ("S256", 4_096)):
        stored, column = (
            Segments(),
            pa.array(np.zeros(rows, kind))
            if kind is np.int8
            else pa.array([bytes(256)] * rows, pa.binary(256)),
        )
        batch = pa.record_batch({"n": column})
        assert [stored.add(part) for part in (batch[1:], batch[:1], batch[:1])] == [
            (0, 0),
            (0, rows - 1),
            (1, 0),
        ]


def test_a_finished_segment_is_dropped_once_it_can_get_no_more_rows(monkeypatch):
    monkeypatch.setattr(segments_module, "SEGMENT_ROWS", 1)
    stored, row = Segments(), pa.record_batch({"n": [1]})
    for number, waiting in ((4, 1), (2, 0)):
        stored.restore(number, waiting)
    assert (stored.take_released_segments(), stored.add(row)) == ([2], (5, 0))
    stored.release(np.array([5]))
    assert (
        stored.take_released_segments(),
        stored.add(row),
        stored.take_released_segments(),
        stored.n_bytes,
    ) == (
        [],
        (6, 0),
        [5],
        8,
    )


def keys_of_numbers(numbers):
    return np.repeat(
        np.array(numbers, np.uint64)[:, None] * np.uint64(0x9E3779B97F4A7C15), 2, axis=1
    )


@pytest.mark.parametrize("limit", [None, 45_000, 100_000])
def test_table_grows_by_half_and_keeps_a_third_of_rows_and_index_free(monkeypatch, limit):
    monkeypatch.setattr("trilith.ingest.joiner.entries._LOWEST_LIMIT", 1)
    parked = Mock(take=lambda _: (), taken_us=0)
    table, sizes = JoinEntries() if limit is None else JoinEntries(parked, 110 * limit), []
    for begin, end in ((0, 16_384), (16_384, 16_385), (16_385, 36_864), (36_864, 36_865)):
        table.find_or_create(keys_of_numbers(range(begin, end)))
        sizes.append(table.size_bytes // 110)
        assert 1.5 * sizes[-1] <= len(table._slots) <= 3 * sizes[-1]
    assert sizes == [16_384, 36_864, 36_864, 45_000 if limit == 45_000 else 82_944]
    assert table.used == (11_250 + 1 if limit == 45_000 else 36_865)


def test_the_index_of_a_table_has_a_third_free_at_any_size():
    table = JoinEntries()
    for wanted, slots in ((21_845, 32_768), (21_846, 65_536)):
        table._rebuild(np.empty(0, np.int32), wanted)
        assert (len(table._slots), len(table.low)) == (slots, wanted * 9 // 8)


def saved_impressions(*segments, spec=JoinSpec((CLICK,), "two_windows", 4, 100)):  # noqa: B008
    """Index segments, each a list of (request, time, phase). A phase of None marks a held candidate."""

    def read(number):
        requests, shown_us, phases = zip(*segments[number], strict=True)
        shown = NewImpressions(
            number, keys_of_numbers(requests), np.array(shown_us), np.equal(phases, None)
        )
        reported = np.zeros(len(phases), np.uint32)
        return shown, np.array([phase or 0 for phase in phases], np.uint8), reported

    saved = SavedImpressions(spec, read)
    for number in range(len(segments)):
        saved.add(*read(number))
    saved.seal()
    return saved


def test_saved_impressions_are_restored_once_in_order_with_their_due_times():
    saved = saved_impressions(
        [(1, 0, None)], [(2, 50, 0), (3, 50, 1), (3, 0, None)], [(4, 50, 2), (2, 60, 0)]
    )
    assert saved.first_due_us == 54
    rows = saved.take(keys_of_numbers([4, 3, 2, 1])[:, 1])
    assert rows[["segments", "places", "due_us"]].tolist() == [
        (1, 0, 54),
        (1, 1, 60),
        (2, 0, 160),
        (2, 1, 64),
    ]
    assert (np.diff([*rows["serial"], 0]) > 0).all()
    assert len(saved.take(rows["high"])) == 0


@pytest.mark.parametrize(
    ("overdue_us", "due_us", "segments"),
    [
        (0, 13, [3, 2]),
        (0, 14, [1, 3]),
        (0, 99, [1, 0]),
        (33, 0, [1, 0]),
        (34, 0, [1, 0, 3]),
        (99, 0, [1, 0, 3, 2]),
    ],
)
def test_step_reloads_overdue_segments_then_a_few_due_or_recent_ones(
    monkeypatch, overdue_us, due_us, segments
):
    monkeypatch.setattr("trilith.ingest.joiner.reloading.ROWS_PER_STEP", 2)
    saved = saved_impressions([(1, 20, 0)], [(2, 10, 0)], [(3, 40, 0)], [(4, 30, 0)])
    assert [rows["segments"].item() for rows in saved.take_next_due(overdue_us, due_us)] == segments


def test_shown_items_report_without_candidates_is_unmatched_after_30_seconds():
    joiner = Joiner(JoinSpec((CLICK,)))
    report = {"request_id": ["r"], "event_ts_us": [5], "items": [[7, 8]], "action": ["shown_items"]}
    joiner.step(None, pa.record_batch(report), 0)
    for watermark_us, unmatched in ((30_000_005, 0), (30_000_006, 1), (AFTER_ALL, 1)):
        joiner.step(None, None, watermark_us)
        assert (joiner.counts.reports, joiner.counts.reports_unmatched) == (1, unmatched)


def test_new_partition_uses_other_partitions_to_detect_outlier_timestamps():
    now_us, day_us = 10**15, 86_400_000_000
    ahead = now_us + day_us + np.arange(64)
    assert RecentTimes().add_times(ahead[:1], now_us, now_us) == BEFORE_ALL
    assert RecentTimes().add_times(ahead[:1], ahead[0] - 1, now_us) == ahead[0]
    assert RecentTimes().add_times(ahead, now_us, now_us) == ahead[-1]


def test_keys_stay_known_after_a_partial_disk_write(monkeypatch, tmp_path):
    monkeypatch.setattr("trilith.ingest.joiner.written_keys.SPILLED_KEYS", 2)

    class Short(io.FileIO):
        limit = 8

        def write(self, data):
            return super().write(bytes(data)[: self.limit])

    file = tmp_path / "keys"
    known, keys = WrittenKeys(1, lambda: Short(file, "w+")), np.arange(8, dtype=np.uint64)
    for added, Short.limit, size in (
        (keys[:1], 8, None),
        (keys[1:2], 8, 8),
        (keys[2:4], 99, 32),
        (keys[4:6], 99, 48),
    ):
        known.add(added, np.zeros(len(added), np.int64))
        assert (file.stat().st_size if file.exists() else None) == size
        assert known.contains_at_any_time(keys).tolist() == (keys <= added[-1]).tolist()


@pytest.mark.parametrize(("commits", "pieces"), [(5, 5), (6, 1)])
def test_full_segment_saved_in_more_than_five_commits_is_compacted(tmp_path, commits, pieces):
    joiner = Joiner(JoinSpec((CLICK,)))
    with closing(JoinStore(tmp_path)) as store:
        for number in range(commits):
            changes, shown = (
                PendingChanges(),
                {"request_id": [str(number)], "event_ts_us": [number]},
            )
            acted = pa.record_batch({**shown, "action": ["click"]}) if number < 2 else None
            changes.add(joiner.step(pa.record_batch(shown), acted, -9))
            full = [(0, joiner.segments.load_segment(0))] if number == commits - 1 else []
            store.commit(JoinState(), changes, None, newest=0, full=full, oldest_us=-9)
        with store._database.read_transaction() as transaction:
            assert [
                len(keys_between(transaction, kind, kind + b"\xff")) for kind in (b"p", b"k", b"a")
            ] == [pieces, pieces, min(pieces, 2)]
        for places in ([0, 1, 2, 3, 4], [4, 0, 0], [3]):
            assert (
                store.load_columns(0, np.array(places, np.int32))["event_ts_us"].to_pylist()
                == places
            )
        assert [acted.times_us.tolist() for _, acted in store.actions()] == [[0, 1]]


def test_legacy_state_folder_treats_all_expired_keys_as_deleted(tmp_path):
    with closing(JoinStore(tmp_path)) as store:
        store._database.write(lambda transaction: transaction.put(b"s", JoinState().encode()))
        store.commit(
            JoinState(),
            PendingChanges(),
            pa.record_batch({"n": [1]}),
            newest=0,
            full=[],
            oldest_us=7,
        )
        assert (store.deleted_until_us(), store.pending_examples().num_rows) == (6, 1)
        store.clear_pending_examples()
        assert store.pending_examples() is None


@pytest.mark.parametrize(("rows", "is_copied"), [(100, False), (92, False), (90, True)])
def test_impressions_are_copied_only_if_they_retain_10_percent_extra_memory(rows, is_copied):
    batch = pa.record_batch({"request_id": np.arange(100), "event_ts_us": np.arange(100)})
    [(_, stored)] = Joiner(JoinSpec((CLICK,))).step(batch[:rows], None, 0).shown
    assert (stored[0].buffers()[1].address != batch[0].buffers()[1].address) == is_copied


@pytest.mark.parametrize("action", ["click", "view"])
def test_shown_items_and_unused_actions_work_with_any_label_action(action):
    joiner = Joiner(JoinSpec((LabelSpec("label", action, 10),)))
    shown = {"request_id": ["r", "s"], "event_ts_us": [5, 5]}
    acted = {**shown, "action": ["unused", "shown_items"], "items": [None, [7]]}
    joiner.step(pa.record_batch(shown), pa.record_batch(acted), AFTER_ALL)
    assert (joiner.counts.discarded, joiner.counts.reports) == (1, 1)
