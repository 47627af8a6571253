"""The exact watermark of live streams: their lateness, idle partitions and pauses. Time is simulated."""

from collections import deque

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.streams import ListSink
from tests.simulation.environment import simulation
from trilith.ingest.joiner.inputs import JoinInputs
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import BEFORE_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.stream.events import EventChunk
from trilith.ps.stream import Span

SECOND_US = 1_000_000


class Live:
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

    def keep(self, consumer, positions):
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


def opened(scheduler, *sources, **settings):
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
    inputs = opened(scheduler, behind, ahead)
    behind.add(100)
    ahead.add(110)
    assert read_for(scheduler, inputs, 3.0) == 98
    assert inputs.watermark_us() == 98 * SECOND_US
    ahead.add(120)
    assert read_for(scheduler, inputs, 1.5) == 98
    assert read_for(scheduler, inputs, 1.0) == 118
    assert read_for(scheduler, inputs, 2.0) == 118
    assert read_for(scheduler, inputs, 1.0) == 118 + 5.5
    assert (inputs.positions, inputs.held_back_s) == ({0: {"0": 1}, 1: {"0": 2}}, 0)


@pytest.mark.parametrize(("away_s", "held_s"), [(0.8, 0), (1.5, 1.5), (30, 30)])
def test_a_pause_holds_the_watermark_back_by_its_length_for_ten_seconds(scheduler, away_s, held_s):
    source = Live(scheduler)
    inputs = opened(scheduler, source, idle_s=1e9)
    source.add(100)
    read_for(scheduler, inputs, 2.0)
    source.is_away = True
    assert read_for(scheduler, inputs, away_s) == 98
    source.is_away = False
    assert read_for(scheduler, inputs, 9.5) == 98 - held_s
    assert inputs.held_back_s == pytest.approx(held_s, abs=0.25)
    assert (read_for(scheduler, inputs, 1.0), inputs.held_back_s) == (98, 0)


def test_downtime_holds_the_watermark_back_until_its_backlog_has_been_read(scheduler):
    source = Live(scheduler)
    read = source.read

    def backlog(partition, begin):
        for second in range(101, 200):
            scheduler.sleep(0.5)
            source.add(second)
            yield next(read(partition, begin))

    source.read = backlog
    inputs = opened(scheduler, source, newest_us=100 * SECOND_US, away_us=40 * SECOND_US)
    assert read_for(scheduler, inputs, 30.2) == 160 - 2 - 40
    assert read_for(scheduler, inputs, 1.0) == 162 - 2


def test_a_new_partition_is_found_within_five_seconds(scheduler):
    source = Live(scheduler)
    inputs = opened(scheduler, source)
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
            assert self.process.advance()
        return [row for batch in self.sink.batches for row in batch.to_pylist()]


def test_an_example_is_written_after_the_default_lateness_and_its_records_are_released(
    scheduler, tmp_path
):
    job = Joining(scheduler, tmp_path)
    with job.process:
        for second, examples in ((0, 0), (11, 0), (11.000001, 1)):
            job.shown.add(second)
            job.acted.add(second, action=["click"])
            assert [row["click"] for row in job.run_for(0.5)] == [1] * examples
        assert (job.process.watermark_us, job.process.waiting) == (SECOND_US, 2)
        for seconds, kept in ((8.0, [{}]), (1.0, [{}, {"0": 3}])):
            job.run_for(seconds)
            job.process.commit()
            assert job.shown.kept == [("joiner", positions) for positions in kept]


def test_a_loss_is_logged_whenever_its_count_has_doubled(scheduler, tmp_path):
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
def test_exactly_one_joiner_passes_a_catalog_update_on(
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


def test_a_stream_rests_after_records_and_is_polled_less_often_once_it_is_idle(scheduler):
    source, waits_s = Live(scheduler), []
    source.wait = lambda timeout_s: scheduler.sleep(waits_s.append(timeout_s) or timeout_s)
    inputs = opened(scheduler, source, rest_s=3.0)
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
