"""The watermark of live streams, and the times at which a joiner joins and commits. Time is simulated."""

from __future__ import annotations

import os
from collections import deque
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.streams import ListSink
from tests.simulation.environment import simulation
from trilith.base.clock import ManualClock
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner import process
from trilith.ingest.joiner.inputs import JoinInputs, StreamChunk
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import BEFORE_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges, read_saved_state
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

SECOND_US = 1_000_000


class Live(Source):
    """A live stream of one partition. While `is_away`, it does not respond."""

    is_live = True

    def __init__(self, scheduler):
        self.scheduler, self.batches, self.is_away, self.kept = scheduler, deque(), False, []
        self.names = ["0"]

    def add(self, *seconds, request="r", **columns):
        times_us = [round(second * SECOND_US) for second in seconds]
        requests = [f"{request}{at_us}" for at_us in times_us]
        self.batches.append(
            pa.record_batch({"request_id": requests, "event_ts_us": times_us, **columns})
        )

    def partitions(self):
        return self.names

    def wait(self, timeout_s):
        self.scheduler.sleep(timeout_s)

    def retain_from(self, consumer, positions):
        self.kept.append((consumer, positions))

    def read(self, partition, begin):
        while True:
            while self.is_away:
                self.scheduler.sleep(0.05)
            batch = self.batches.popleft() if self.batches else pa.record_batch({})
            end = begin + batch.num_rows
            yield EventChunk(Span(partition, begin, end), np.arange(begin, end), batch)
            begin = end


@pytest.fixture
def scheduler():
    with simulation(0) as running:
        yield running


def open_inputs(scheduler, *sources, **settings):
    settings = {"newest_us": BEFORE_ALL, "lateness_us": 2 * SECOND_US, "idle_s": 5.0} | settings
    return JoinInputs(dict(enumerate(sources)), {}, scheduler, max_ahead_us=10**15, **settings)


def read_for(scheduler, inputs, seconds):
    """Return the watermark afterward, in seconds."""
    end_s = scheduler.monotonic_s() + seconds
    while scheduler.monotonic_s() < end_s:
        inputs.take(0.05)
    return pytest.approx(inputs.watermark_us() / SECOND_US, abs=0.25)


def test_an_idle_stream_stops_holding_the_watermark_and_then_the_clock_moves_it(scheduler):
    behind, ahead = Live(scheduler), Live(scheduler)
    inputs = open_inputs(scheduler, behind, ahead)
    behind.add(100)
    ahead.add(110)
    assert read_for(scheduler, inputs, 3.0) == 98
    assert inputs.watermark_us() == 98 * SECOND_US
    ahead.add(120)
    assert read_for(scheduler, inputs, 1.5) == 98
    assert read_for(scheduler, inputs, 1.0) == 118
    assert read_for(scheduler, inputs, 2.0) == 118
    assert read_for(scheduler, inputs, 1.0) == 118 + 5.5
    assert (inputs.positions, inputs.watermark_delay_s) == ({0: {"0": 1}, 1: {"0": 2}}, 0)


def test_the_clock_does_not_move_the_watermark_past_a_stream_that_is_away(scheduler):
    clicks, views = Live(scheduler), Live(scheduler)
    inputs = open_inputs(scheduler, clicks, views)
    for second in range(100, 160):
        views.add(second)
        read_for(scheduler, inputs, 1.0)
    clicks.is_away = True
    read_for(scheduler, inputs, 60.0)
    assert inputs.watermark_us() < 160 * SECOND_US


@pytest.mark.parametrize(("away_s", "held_s"), [(0.8, 0), (1.5, 1.5), (30, 30)])
def test_a_pause_holds_the_watermark_back_by_its_length_for_ten_seconds(scheduler, away_s, held_s):
    source = Live(scheduler)
    inputs = open_inputs(scheduler, source, idle_s=1e9)
    source.add(100)
    read_for(scheduler, inputs, 2.0)
    source.is_away = True
    assert read_for(scheduler, inputs, away_s) == 98
    source.is_away = False
    assert read_for(scheduler, inputs, 9.5) == 98 - held_s
    assert inputs.watermark_delay_s == pytest.approx(held_s, abs=0.25)
    assert (read_for(scheduler, inputs, 1.0), inputs.watermark_delay_s) == (98, 0)


def test_downtime_holds_the_watermark_back_until_the_backlog_is_read(scheduler):
    source = Live(scheduler)
    read = source.read

    def backlog(partition, begin):
        for second in range(101, 200):
            scheduler.sleep(0.5)
            source.add(second)
            yield next(read(partition, begin))

    source.read = backlog
    inputs = open_inputs(scheduler, source, newest_us=100 * SECOND_US, away_us=40 * SECOND_US)
    assert read_for(scheduler, inputs, 30.2) == 160 - 2 - 40
    assert read_for(scheduler, inputs, 1.0) == 162 - 2


def test_a_new_partition_is_found_within_five_seconds(scheduler):
    source = Live(scheduler)
    inputs = open_inputs(scheduler, source)
    source.names = ["0", "1"]
    for seconds, names in ((4.5, ["0"]), (1.0, ["0", "1"])):
        read_for(scheduler, inputs, seconds)
        assert list(inputs.positions[0]) == names


class Joining:
    """A joiner process with a window of a second, on live streams."""

    def __init__(self, scheduler, folder, **settings):
        self.scheduler, self.sink = scheduler, ListSink()
        self.shown, self.acted = Live(scheduler), Live(scheduler)
        spec = JoinSpec((LabelSpec("click", "click", SECOND_US),), remember_us=SECOND_US)
        self.process = JoinerProcess(
            JoinPlan(spec, self.shown, self.acted, self.sink, folder, **settings), scheduler
        )

    def run_for(self, seconds):
        """Return all rows that have been written by then."""
        end_s = self.scheduler.monotonic_s() + seconds
        while self.scheduler.monotonic_s() < end_s:
            assert self.process.process_next_chunk()
        return [row for batch in self.sink.batches for row in batch.to_pylist()]


def test_example_is_written_after_default_lateness_and_frees_its_records(scheduler, tmp_path):
    job = Joining(scheduler, tmp_path)
    with job.process:
        for second, examples in ((0, 0), (11, 0), (11.000001, 1)):
            job.shown.add(second)
            job.acted.add(second, action=["click"])
            assert [row["click"] for row in job.run_for(0.5)] == [1] * examples
        assert (job.process.watermark_us, job.process.waiting_count) == (SECOND_US, 2)
        for seconds, kept in ((8.0, [{}]), (1.0, [{}, {"0": 3}])):
            job.run_for(seconds)
            job.process.commit()
            assert job.shown.kept == [("joiner", positions) for positions in kept]


def test_late_impression_warning_is_logged_whenever_the_count_doubles(scheduler, tmp_path):
    job = Joining(scheduler, tmp_path, lateness_us=0)
    with job.process:
        job.shown.add(100)
        job.acted.add(100, action=["click"])
        job.run_for(0.3)
        for second in range(9):
            job.shown.add(second)
            job.run_for(0.3)
    warnings = [event for event in scheduler.events if "impressions arrived more than" in event]
    assert [event.partition(" impressions")[0].split()[-1] for event in warnings] == [
        "1",
        "2",
        "4",
        "8",
    ]


class Updates:
    def matches(self, actions):
        return np.array([action is None for action in actions["action"].to_pylist()])


@pytest.mark.parametrize(
    ("settings", "consumer", "tallies"),
    [
        ({}, "joiner", [None]),
        ({"is_feed": True, "parts": 2}, "joiner-0-of-2", ["outside"]),
        ({"part": 1, "parts": 2}, "joiner-1-of-2", []),
        ({"part": 1, "parts": 2, "partitioner": "murmur2"}, "joiner-1-of-2", [None]),
    ],
)
def test_exactly_one_joiner_forwards_a_catalog_update(
    scheduler, tmp_path, settings, consumer, tallies
):
    job = Joining(scheduler, tmp_path, updates=Updates(), **settings)
    with job.process:
        job.acted.add(1, 2, action=["view", None])
        job.run_for(0.5)
        job.process.commit()
        assert [(row["event_ts_us"], row.get("tally")) for row in job.run_for(0)] == [
            (2 * SECOND_US, tally) for tally in tallies
        ]
        assert job.acted.kept[0][0] == consumer


def test_polling_pauses_after_records_and_slows_down_when_idle(scheduler):
    source, waits_s = Live(scheduler), []
    source.wait = lambda timeout_s: scheduler.sleep(waits_s.append(timeout_s) or timeout_s)
    inputs = open_inputs(scheduler, source, rest_s=3.0)
    read_for(scheduler, inputs, 20.0)
    assert waits_s == sorted(waits_s)
    assert waits_s[0] < waits_s[-1]
    busy_s = waits_s[0]
    source.add(100)
    waits_s.clear()
    read_for(scheduler, inputs, 2.5)
    assert waits_s == []
    read_for(scheduler, inputs, 2.0)
    assert waits_s[0] == busy_s


class Scripted:
    """A joiner process whose inputs the test hands over one by one, at times that it chooses."""

    def __init__(self, folder, monkeypatch, **settings):
        self.clock, self.sink, self.read = ManualClock(1_000 * SECOND_US), ListSink(), 0
        self.inputs = Mock(
            all_ended=False,
            positions={},
            newest_us=0,
            max_time_us=10**15,
            **{"watermark_us.return_value": 0},
        )
        self.opened = Mock(return_value=self.inputs)
        monkeypatch.setattr(process, "JoinInputs", self.opened)
        spec = JoinSpec((LabelSpec("click", "click", SECOND_US),))
        self.process = JoinerProcess(
            JoinPlan(spec, Live(None), Live(None), self.sink, folder, **settings), self.clock
        )

    def advance(self, rows=0, seconds=0.0, text="", stream="impressions"):
        """Let time pass and read some impressions. Return the numbers of joined and of committed ones."""
        self.clock.advance_s(seconds)
        offsets, self.read = np.arange(self.read, self.read + rows), self.read + rows
        batch = pa.record_batch(
            {"request_id": offsets, "event_ts_us": offsets, "text": [text] * rows}
        )
        chunk = EventChunk(Span("0", self.read - rows, self.read), offsets, batch)
        self.inputs.take.return_value = StreamChunk(stream, chunk) if rows else None
        self.process.process_next_chunk()
        return self.process.counts.impressions, self.process._state.counts.impressions

    @property
    def waited_s(self):
        return pytest.approx(self.inputs.take.call_args.args[0])


def test_live_records_are_buffered_for_100_ms_and_committed_on_time(tmp_path, monkeypatch):
    job = Scripted(tmp_path, monkeypatch, commit_every_s=0.25)
    with job.process:
        assert job.opened.call_args.kwargs == {
            "newest_us": BEFORE_ALL,
            "lateness_us": 10 * SECOND_US,
            "idle_s": 10,
            "max_ahead_us": 300 * SECOND_US,
            "away_us": 0,
            "rest_s": 0.05,
        }
        for rows, seconds, counts, waited_s in (
            (0, 0, (0, 0), 0),
            (0, 0, (0, 0), 0.5),
            (1, 0, (1, 0), 0.5),
            (1, 0.0625, (1, 0), 0.1 - 0.0625),
            (1, 0.03125, (1, 0), 0.1 - 0.09375),
            (0, 0.09375, (3, 0), 0),
            (1, 0, (3, 0), 0.0625),
            (0, 0, (3, 0), 0.0625),
            (0, 0.0625, (4, 4), 0),
        ):
            assert (job.advance(rows, seconds), job.waited_s) == (counts, waited_s)
        state = job.process._state
        job.advance(seconds=9.0)
        assert (job.process._state is state, job.waited_s) == (True, 0.5)


def test_actions_wait_a_limited_time_for_the_next_impressions(tmp_path, monkeypatch):
    job = Scripted(tmp_path, monkeypatch, commit_every_s=0.125, await_s=0.5)
    with job.process:
        for stream, rows, seconds, commits in (
            ("impressions", 1, 1.0, True),
            ("actions", 1, 0.25, False),
            ("impressions", 1, 0.0, True),
            ("impressions", 1, 0.0625, False),
            ("impressions", 0, 0.0625, True),
            ("actions", 1, 0.4375, False),
            ("actions", 0, 0.0625, True),
            ("actions", 1, 0.125, True),
        ):
            state = job.process._state
            job.advance(rows, seconds, stream=stream)
            assert (job.process._state is not state) == commits


def test_a_full_chunk_is_joined_at_once_and_many_records_are_committed_early(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "DEFAULT_CHUNK_ROWS", 3)
    monkeypatch.setattr(process, "_MOST_UNSAVED", 7)
    job = Scripted(tmp_path, monkeypatch)
    with job.process:
        found = [job.advance(rows) for rows in (1, 2, 1, 2, 1, 3, 3, 4)]
    assert found == [(1, 0), (1, 0), (4, 0), (4, 0), (7, 7), (10, 7), (13, 7), (17, 17)]


def test_large_records_are_joined_at_8_mib_and_committed_at_a_size_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_MOST_UNWRITTEN_BYTES", 12 << 20)
    job = Scripted(tmp_path, monkeypatch)
    job.inputs.watermark_us.return_value = 2 * SECOND_US
    with job.process:
        found = [job.advance(1, text="x" * (mib << 20)) for mib in (1, 7, 1, 8)]
    assert (found, job.sink.last_sequence) == ([(1, 0), (1, 0), (3, 0), (4, 4)], 1)


@pytest.mark.parametrize(("watermark_s", "held_s"), [(None, 0), (95, 0), (90, 0), (60, 30)])
def test_restart_adds_the_downtime_to_the_watermark_holdback(
    tmp_path, monkeypatch, watermark_s, held_s
):
    state = JoinState(
        newest_us=100 * SECOND_US,
        watermark_us=watermark_s * SECOND_US if watermark_s else BEFORE_ALL,
    )
    with closing(JoinStore(tmp_path)) as store:
        store.commit(state, PendingChanges(), None, newest=0, full=[], oldest_us=0)
    os.utime(tmp_path / "data.mdb", (993, 993))
    job = Scripted(tmp_path, monkeypatch)
    with job.process:
        assert job.opened.call_args.kwargs["away_us"] == (7 + held_s) * SECOND_US


@pytest.mark.parametrize(
    ("saved", "partitioner", "why"),
    [
        ({}, "murmur2", "by xxh3, not by murmur2"),
        ({"partitioner": "murmur2"}, None, "by murmur2, not by xxh3"),
        ({"partitioner": "crc32"}, "murmur2", "by crc32, not by murmur2"),
        ({"partitions": 2}, None, "wrote 2 partitions of examples, but only 1 are open"),
    ],
)
def test_state_with_different_partitioning_is_rejected_and_its_folder_unlocked(
    tmp_path, monkeypatch, saved, partitioner, why
):
    with closing(JoinStore(tmp_path)) as store:
        store.commit(JoinState(**saved), PendingChanges(), None, newest=0, full=[], oldest_us=0)
    with pytest.raises(JoinStoreError, match=why):
        Scripted(tmp_path, monkeypatch, partitioner=partitioner)
    assert read_saved_state(tmp_path) == JoinState(**saved)


def test_an_idle_stream_is_polled_less_often_after_a_hundred_empty_polls(scheduler):
    source, waits_s = Live(scheduler), []
    source.wait = lambda timeout_s: scheduler.sleep(waits_s.append(timeout_s) or timeout_s)
    source.add(100)
    read_for(scheduler, open_inputs(scheduler, source), 6.0)
    assert waits_s[:102] == [0.05] * 100 + [0.25] * 2


def test_shared_source_filters_records_per_joiner_and_signals_new_partitions(scheduler):
    source = Live(scheduler)
    source.filter_owned_records = lambda chunk: ("own", chunk.columns.num_rows)
    inputs = open_inputs(scheduler, source)
    source.add(1, 2)
    source.names = ["0", "1"]
    assert (inputs.take(1.0) or inputs.take(1.0), list(inputs.positions[0])) == (
        (0, ("own", 2)),
        ["0"],
    )
    source.has_new_partitions = lambda: True
    inputs.take(0.0)
    assert inputs.positions == {0: {"0": 2, "1": 0}}


def test_several_late_impressions_at_once_are_logged_in_one_warning(scheduler, tmp_path):
    job = Joining(scheduler, tmp_path, lateness_us=0)
    with job.process:
        job.acted.add(100, action=["click"])
        for seconds in ([100], [1, 2, 3], [4, 5]):
            job.shown.add(*seconds)
            job.run_for(0.3)
    [warning] = [event for event in scheduler.events if "impressions arrived more than" in event]
    assert "3 impressions" in warning
