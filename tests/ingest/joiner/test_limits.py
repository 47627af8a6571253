"""Each limit of the joiner holds exactly: its last allowed value is accepted, and the next is not."""

from contextlib import closing
from dataclasses import replace

import msgpack
import numpy as np
import pyarrow as pa
import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.errors import JoinSpecError, JoinStoreError
from trilith.ingest.joiner import segments as segments_module
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.recent_times import RecentTimes
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    JoinCounts,
    event_times,
    extract_actions,
    not_shown_reports,
    null_future_times,
    shown_reports,
    with_timestamps,
)
from trilith.ingest.joiner.segments import Segments
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.status import JoinStallDetector
from trilith.ingest.joiner.store import (
    JoinState,
    JoinStore,
    PendingChanges,
    SettingsEra,
    read_saved_state,
)
from trilith.ingest.joiner.written_keys import WrittenKeys
from trilith.model.assembly.event_time import EventTimeSpec

CLICK = LabelSpec("click", "click", 10)


def test_a_join_has_1_to_32_labels_and_positive_windows():
    labels = tuple(LabelSpec(f"label{n}", f"action{n}", 1) for n in range(33))
    for allowed in (labels[:1], labels[:32]):
        assert JoinSpec(allowed, remember_us=1).close_delay_us == 1
    assert [JoinSpec((CLICK,), "drop", first_us).close_delay_us for first_us in (1, 9)] == [1, 9]
    for arguments, why in (
        ((labels,), "define 1 to 32"),
        (((replace(CLICK, window_us=-1),),), "must be positive"),
        (((replace(CLICK, window_us=0),),), "must be positive"),
        (((CLICK,), "drop", 0), "first_window"),
        (((CLICK,), "drop", 10), "first_window"),
        (((CLICK,), "drop", 11), "first_window"),
        (((CLICK,), "drop"), "needs a first window"),
        (((CLICK,), "wait", 5), "has no first window"),
        (((CLICK,), "wait", None, 0), "remember must be positive"),
        (((CLICK,), "wait", None, -1), "remember must be positive"),
    ):
        with pytest.raises(JoinSpecError, match=why):
            JoinSpec(*arguments)


def test_last_of_32_labels_gets_exactly_one_correction():
    labels = tuple(LabelSpec(f"label{n}", f"action{n}", 10) for n in range(32))
    joiner = Joiner(JoinSpec(labels, "fake_negatives"))
    shown = {"request_id": ["r"], "event_ts_us": [1]}
    joiner.step(pa.record_batch(shown), None, 0)
    for _ in range(2):
        joiner.step(None, pa.record_batch({**shown, "action": ["action31"]}), 0)
    assert (joiner.counts.examples, joiner.counts.corrections) == (1, 1)


def test_the_weight_of_a_correction_is_from_1_to_100():
    joiner = Joiner(JoinSpec((CLICK,), "fake_negatives"))
    scores = [-1.0, None, 0.5, 0.99, 1.0]
    shown = {"request_id": list("abcde"), "event_ts_us": [1] * 5}
    first = joiner.step(pa.record_batch({**shown, "score": scores}), None, 0).examples
    second = joiner.step(None, pa.record_batch({**shown, "action": ["click"] * 5}), 0).examples
    assert first["weight"].to_pylist() == [1] * 5
    assert second["weight"].to_pylist() == pytest.approx([1, 1, 2, 100, 100])


@pytest.mark.parametrize(
    ("times", "usable"),
    [
        ([BEFORE_ALL, BEFORE_ALL + 1, 9, 10, None], [0, 1, 1, 0, 0]),
        ([-1e30, -5.0, 9.0, 10.0, float("nan"), float("inf"), None], [0, 1, 1, 0, 0, 0, 0]),
    ],
)
def test_event_times_after_the_allowed_maximum_are_invalid(times, usable):
    times_us, found = event_times(pa.record_batch({"event_ts_us": times}), 9)
    assert found.tolist() == usable
    assert times_us[found].tolist() == [
        at for at, is_usable in zip(times, usable, strict=True) if is_usable
    ]


def test_only_times_beyond_the_per_record_limit_are_nulled():
    records = pa.record_batch({"event_ts_us": [4, 5, 6, None]})
    assert null_future_times(records, np.full(4, 5))["event_ts_us"].to_pylist() == [
        4,
        5,
        None,
        None,
    ]


def test_an_action_needs_a_request_a_time_and_a_finite_value():
    records = {
        "request_id": ["r", "r", "r", "", "r", "r"],
        "event_ts_us": [1, 1, 1, 1, None, 1],
        "value": [2.5, None, float("inf"), 1.0, 1.0, 1.0],
        "action": [*["click"] * 5, None],
    }
    found, usable = extract_actions(pa.record_batch(records), [CLICK], 9)
    assert (usable.tolist(), found.values[usable].tolist()) == ([1, 1, 0, 0, 0], [2.5, 1.0])
    assert not extract_actions(pa.record_batch(records).drop_columns("action"), [CLICK], 9)[1].any()
    unused = pa.record_batch({**records, "action": ["unused"] * 6})
    assert not_shown_reports(unused, 9)[1].tolist() == [1, 1, 1, 0, 0, 1]


def test_shown_items_report_needs_request_id_time_and_items_and_skips_nulls():
    records = {
        "request_id": ["r", "", "r", "r", "s"],
        "event_ts_us": [1, 1, None, 1, 2],
        "items": [[7], [7], [7], None, [8, None, 9]],
        "action": ["shown_items"] * 5,
    }
    found, usable = shown_reports(pa.record_batch(records), 9)
    assert usable.tolist() == [0, 1, 1, 0, 0, 1, 1, 1]
    assert (found.values[5:].tolist(), found.times_us[5:].tolist()) == ([3, 0, 2], [2, 2, 2])


def test_catalog_update_without_a_timestamp_gets_its_arrival_time():
    records = {"event_ts_us": [5, 5, 5, None, None], "at": ["7", None, "never", "7", None]}
    found = with_timestamps(pa.record_batch(records), EventTimeSpec("at", "s"))["at"]
    assert found.cast(pa.int64()).to_pylist() == [7_000_000, 5, None, 7_000_000, None]


def test_waiting_count_excludes_impressions_with_any_final_outcome():
    ended = {
        "examples": 1,
        "duplicates": 2,
        "too_late": 4,
        "unusable_impressions": 8,
        "discarded": 16,
    }
    assert JoinCounts(impressions=100, **ended).waiting_count == 69


def test_time_reached_by_another_partition_is_not_an_outlier():
    day_us, times = 86_400_000_000, np.arange(100) * 1_000
    for reached_us, newest_us in ((day_us, day_us), (day_us - 1, 99_000)):
        recent = RecentTimes()
        assert recent.add_times(times[:0], None, 0) == BEFORE_ALL
        assert recent.add_times(times[:50], None, 0) == 49_000
        assert recent.add_times(np.insert(times[50:], 10, day_us), reached_us, 0) == newest_us
        assert recent.records == 101


def test_key_is_forgotten_only_when_its_whole_bucket_expires():
    known, keys = WrittenKeys(80), np.arange(3, dtype=np.uint64)
    known.add(keys, np.array([9, 10, 20]))
    for before_us, left in ((9, [1, 1, 1]), (10, [0, 1, 1]), (19, [0, 1, 1]), (25, [0, 0, 1])):
        known.drop_before(before_us)
        assert known.contains_at_any_time(keys).tolist() == left


def test_newest_full_segments_are_evicted_until_the_rest_fits(monkeypatch):
    monkeypatch.setattr(segments_module, "SEGMENT_ROWS", 2)
    loaded = []

    def rows(*numbers):
        return pa.record_batch({"n": numbers})

    def load(number):
        loaded.append(number)
        return rows(2 * number, 2 * number + 1)

    stored = Segments(load)
    places = np.array([stored.add(rows(number)) for number in range(7)], np.int32)
    assert places.tolist() == [list(divmod(number, 2)) for number in range(7)]
    assert [number for number, _ in stored.full_segments(1)] == [1, 2]
    for most_bytes, used_bytes in ((56, 56), (55, 40), (24, 24)):
        stored.evict(most_bytes)
        assert stored.n_bytes == used_bytes
    for order in ([0, 1], [1, 0], [0, 0], [0, 6, 1], [5, 4, 3, 2, 1, 0], [0, 2, 4, 6]):
        assert stored.take(*places[order].T)["n"].to_pylist() == order
    assert (loaded, stored.n_bytes) == ([1, 2], 56)
    stored.release(places[1:, 0])
    assert (stored.take_released_segments(), stored.take_released_segments(), stored.n_bytes) == (
        [1, 2],
        [],
        24,
    )


def test_stall_is_detected_after_a_5_second_step_or_the_watermark_timeout():
    clock = ManualClock(1_000_000)
    watch = JoinStallDetector(clock)
    assert (watch.state.stalled_s, watch.state.earlier) == (0, None)
    watch.mark_started(25.0)
    for seconds, stalled_s in ((5.0, 0), (0.5, 5.5)):
        clock.advance_s(seconds)
        assert watch.state.stalled_s == stalled_s
    for watermark_us, seconds, stalled_s in ((9, 25.0, 0), (8, 25.5, 25.5)):
        watch.record(JoinCounts(impressions=1), watermark_us)
        clock.advance_s(seconds)
        watch.record(JoinCounts(impressions=1), watermark_us)
        assert watch.state.stalled_s == stalled_s


def test_recent_counts_cover_the_last_ten_minutes():
    clock, counts = ManualClock(), JoinCounts()
    watch = JoinStallDetector(clock)
    for second in range(700):
        counts.impressions = second
        watch.record(counts, second)
        assert watch.state.earlier.impressions == max(0, second // 10 * 10 - 600)
        clock.advance_s(1.0)


def test_settings_era_covers_only_segments_and_times_before_its_end():
    era, shown_us = SettingsEra(10, 30, (), 100, end=5), np.array([70, 71, 90, 91])
    assert (era.written_mask(shown_us).tolist(), era.finalized_mask(shown_us).tolist()) == (
        [1, 1, 1, 0],
        [1, 0, 0, 0],
    )
    assert [era.covers_segment(segment) for segment in (4, 5, 6)] == [True, False, False]


def test_state_versions_2_to_5_are_read():
    plain, reporting = JoinState(sequence=3), JoinState(counts=JoinCounts(reports=1))
    assert JoinState.decode(reporting.encode()) == reporting
    fields = msgpack.unpackb(plain.encode())
    for name in ("partitions", "partitioned_by", "partitioner"):
        del fields[name]
    assert JoinState.decode(msgpack.packb(fields | {"version": 2})) == plain
    assert plain.partitions == 1
    for version in (1, 6):
        with pytest.raises(JoinStoreError, match="another version"):
            JoinState.decode(msgpack.packb(fields | {"version": version}))


def test_saved_keys_are_deleted_only_once_they_are_older_than_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(segments_module, "SEGMENT_ROWS", 1)
    folder, joiner, changes = tmp_path / "new/folder", Joiner(JoinSpec((CLICK,))), PendingChanges()
    for at_us in (5, 6, 1):
        changes.add(
            joiner.step(
                pa.record_batch({"request_id": [str(at_us)], "event_ts_us": [at_us]}), None, 0
            )
        )
    assert (read_saved_state(folder), folder.exists()) == (None, False)
    with closing(JoinStore(folder)) as store:
        assert (store.written_us, store.deleted_until_us()) == (AFTER_ALL, None)
        store.commit(JoinState(), changes, None, newest=2, full=[], oldest_us=6)
        assert [shown.shown_us.tolist() for shown in store.segments()] == [[6], [1]]
        assert store.deleted_until_us() == 5
        tidied = []
        for _ in range(64):
            store.commit(
                JoinState(sequence=7), PendingChanges(), None, newest=2, full=[], oldest_us=7
            )
            tidied.append(store.deleted_until_us() == 6)
        assert tidied == [False] * 63 + [True]
    assert read_saved_state(folder) == JoinState(sequence=7)
    with closing(JoinStore(folder)) as store:
        assert store.written_us / 1e6 == pytest.approx(
            (folder / "data.mdb").stat().st_mtime, abs=1e-3
        )


def test_a_file_in_place_of_the_folder_is_reported(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(JoinStoreError, match="choose another folder"):
        JoinStore(tmp_path / "file")
