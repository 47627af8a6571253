"""Who is behind is read first, and nobody who is silent holds the others up for ever."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.reference import Impression, records
from tests.ingest.joiner.streams import ListSink
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.inputs import JoinInputs
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import AFTER_ALL, event_times
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.events import EventChunk, idle_marker_chunk
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

pytestmark = pytest.mark.system

S = 1_000_000
TIMEOUT_S = 60.0


@dataclass
class LiveSource(Source):
    """Partitions that grow while they are read, and have no end."""

    contents: dict[str, list[Any]] = field(default_factory=dict)
    is_over: bool = False
    is_hung: bool = False

    def partitions(self) -> Sequence[str]:
        return list(self.contents)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        at, nothing = begin, pa.RecordBatch.from_pylist([])
        while not self.is_over:
            if self.is_hung:
                time.sleep(0.001)
                continue
            columns = records(self.contents[partition][at:])
            if columns is None:
                time.sleep(0.001)  # as a live source waits for more
                yield EventChunk(Span(partition, at, at), np.arange(0), nothing)
                continue
            end = at + columns.num_rows
            yield EventChunk(Span(partition, at, end), np.arange(at, end), columns)
            at = end


def until(done: Callable[[], bool], step: Callable[[], object]) -> None:
    """Go on until something has happened, for a bounded time."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not done():
        step()
        assert time.monotonic() < deadline_s


def impressions_at(*times_s: int) -> list[Impression]:
    return [Impression(f"r{at}", 0, at * S) for at in times_s]


def inputs(clock: ManualClock, *sources: LiveSource) -> JoinInputs:
    return JoinInputs(
        {str(i): source for i, source in enumerate(sources)},
        {},
        clock,
        newest_us=0,
        lateness_us=S,
        idle_s=10.0,
        max_ahead_us=S,
    )


@pytest.mark.parametrize("error_s", [7_200, 20 * 86_400])
@pytest.mark.parametrize("wrong", [[0], [50], [99], [0, 50, 51, 98, 99]])
def test_watermark_ignores_a_few_future_timestamps_but_follows_a_real_time_gap(
    error_s: int, wrong: list[int]
) -> None:
    times = [at + error_s * (at in wrong) for at in range(100)]
    source = LiveSource({"a": impressions_at(*times)})
    join_inputs = inputs(ManualClock(10**9 * S), source)
    try:
        until(lambda: join_inputs.positions["0"]["a"] == 100, lambda: try_take(join_inputs))
        assert join_inputs.watermark_us() == (max(set(range(100)) - set(wrong)) - 1) * S
        source.contents["a"] += impressions_at(*range(10**7, 10**7 + 5))
        until(lambda: join_inputs.positions["0"]["a"] == 105, lambda: try_take(join_inputs))
        assert join_inputs.watermark_us() == (10**7 + 3) * S
    finally:
        join_inputs.close()


def test_watermark_follows_the_slowest_stream_until_it_is_idle() -> None:
    clock = ManualClock(1_000 * S)
    first, second = LiveSource({"a": impressions_at(1, 50)}), LiveSource({"b": impressions_at(20)})
    both = inputs(clock, first, second)
    try:
        for _ in range(2):
            until(lambda: try_take(both), lambda: None)
        assert both.watermark_us() == 19 * S
        advance_idle_time(clock, both, 9.0)
        assert both.watermark_us() == 19 * S
        second.contents["b"] += impressions_at(30)
        until(lambda: try_take(both), lambda: None)
        assert both.watermark_us() == 29 * S
        advance_idle_time(clock, both, 1.0)
        assert both.watermark_us() == 29 * S
        advance_idle_time(clock, both, 9.0)
        # Both are idle by now: event time goes on with the clock, from the newest event.
        assert both.watermark_us() == (50 + 10 - 1) * S
    finally:
        first.is_over = second.is_over = True
        both.close()


def try_take(found: JoinInputs) -> bool:
    return found.take(0.05) is not None


def advance_idle_time(clock: ManualClock, found: JoinInputs, seconds: float) -> None:
    """Let time pass while all partitions say again and again that they have nothing more."""
    for passed_s in (0.0, *[0.5] * round(2 * seconds)):
        clock.advance_s(passed_s)
        until(
            lambda: all(
                partition.quiet_from_s is not None and partition.responded_s == clock.monotonic_s()
                for partition in found._partitions.values()
            ),
            lambda: found.take(0.001),
        )


def test_process_pause_closes_no_window() -> None:
    """What was on its way meanwhile comes late by as much, and after records that are newer."""
    clock = ManualClock(1_000 * S)
    views, clicks = LiveSource({"a": impressions_at(100)}), LiveSource({"b": impressions_at(100)})
    both = inputs(clock, views, clicks)
    try:
        for _ in range(2):
            until(lambda: try_take(both), lambda: None)
        advance_idle_time(clock, both, 1.0)
        clock.advance_s(500.0)
        advance_idle_time(clock, both, 9.0)
        assert both.watermark_us() < 100 * S
        views.contents["a"] += impressions_at(600)
        clicks.contents["b"] += impressions_at(600)
        for _ in range(2):
            until(lambda: try_take(both), lambda: None)
        assert both.watermark_us() <= 100 * S
        advance_idle_time(clock, both, 1.0)
        assert both.watermark_us() == 599 * S
    finally:
        views.is_over = clicks.is_over = True
        both.close()


def test_unresponsive_idle_partition_holds_windows_open() -> None:
    """It may have had a record since, which nobody has seen."""
    clock = ManualClock(1_000 * S)
    views, clicks = LiveSource({"a": impressions_at(100)}), LiveSource({"b": impressions_at(100)})
    both = inputs(clock, views, clicks)
    try:
        for _ in range(2):
            until(lambda: try_take(both), lambda: None)
        advance_idle_time(clock, both, 20.0)
        clicks.is_hung = True
        views.contents["a"] += impressions_at(200)
        until(lambda: try_take(both), lambda: None)
        # What it had answered before is known as well by now.
        for _ in range(10):
            assert both.take(0.01) is None
        assert both.watermark_us() < 125 * S
        clicks.is_hung = False
        until(lambda: both.watermark_us() == 199 * S, lambda: both.take(0.01))
    finally:
        views.is_over = clicks.is_over = True
        both.close()


def test_closing_ends_the_reader_of_a_stream_whose_writer_has_stopped() -> None:
    """A closed loop stops its events service first, which leaves the joiner's streams silent."""
    is_read, has_ended = threading.Event(), threading.Event()

    class Silent(LiveSource):
        def read(self, partition, begin):
            try:
                while not self.is_over:
                    is_read.set()
                    time.sleep(0.001)
                    yield idle_marker_chunk(partition, begin, is_silent=True)
            finally:
                has_ended.set()

    source = Silent({"a": []})
    found = inputs(ManualClock(), source)
    assert is_read.wait(TIMEOUT_S)
    found.close()
    try:
        assert has_ended.wait(TIMEOUT_S)
    finally:
        source.is_over = True


def test_fast_clock_does_not_close_all_windows() -> None:
    clock = ManualClock(100 * S)
    source = LiveSource({"a": impressions_at(50, 60, 4_000_000)})
    join_inputs = inputs(clock, source)
    try:
        until(lambda: try_take(join_inputs), lambda: None)
        assert join_inputs.watermark_us() == 59 * S
    finally:
        source.is_over = True
        join_inputs.close()


@pytest.mark.parametrize("later_s", [0.0, 60.0, 86_400.0])
def test_future_timestamp_stays_invalid_when_read_later(tmp_path: Path, later_s: float) -> None:
    """Else all windows of what had piled up would end with it."""
    clock = ManualClock(1_000 * S)
    with LogStreams(tmp_path, clock) as streams:
        for at in (999, 1_030, 1_000):
            found = records(impressions_at(at))
            assert found is not None
            streams.stream("views").append(found)
        clock.advance_s(later_s)
        source = LogSource(tmp_path / "views", follow=False, is_timed=True)
        join_inputs = JoinInputs(
            {"views": source},
            {},
            clock,
            newest_us=0,
            lateness_us=S,
            idle_s=10.0,
            max_ahead_us=10 * S,
        )
        read = join_inputs.take(TIMEOUT_S)
        assert read is not None
        assert join_inputs.newest_us == 1_000 * S
        times = event_times(read.chunk.columns, join_inputs.max_time_us)[1]
        assert times.tolist() == [True, False, True]
        join_inputs.close()


def test_partitions_added_later_are_read() -> None:
    clock = ManualClock(100 * S)
    source = LiveSource({"a": impressions_at(50)})
    join_inputs = inputs(clock, source)
    try:
        source.contents["b"] = impressions_at(51)
        clock.advance_s(10.0)
        names: set[str] = set()

        def take() -> None:
            found = join_inputs.take(0.05)
            names.update([] if found is None else [found.chunk.span.partition])

        until(lambda: names == {"a", "b"}, take)
        assert join_inputs.positions == {"0": {"a": 1, "b": 1}}
    finally:
        source.is_over = True
        join_inputs.close()


@pytest.mark.parametrize("restart", [False, True])
def test_pending_impressions_are_written_when_streams_are_idle(
    tmp_path: Path, restart: bool
) -> None:
    clock, sink = ManualClock(1_000 * S), ListSink()
    views, clicks = LiveSource({"0": impressions_at(10, 20)}), LiveSource({"0": []})
    spec = JoinSpec((LabelSpec("click", "click", 60 * S),))
    plan = JoinPlan(spec, views, clicks, sink, tmp_path, commit_every_s=0.0)
    process = JoinerProcess(plan, clock)
    until(lambda: process.waiting_count == 2, process.process_next_chunk)
    if restart:
        process.commit()
        process.close()
        process = JoinerProcess(plan, clock)
        assert process.waiting_count == 2
    advance_idle_time(clock, process._inputs, 100.0)
    until(lambda: process.waiting_count == 0, process.process_next_chunk)
    process.commit()
    assert sum(batch.num_rows for batch in sink.batches) == 2
    views.is_over = clicks.is_over = True
    until(lambda: not process.process_next_chunk(), lambda: None)
    assert process._inputs.watermark_us() == AFTER_ALL
    process.close()


def test_restart_soon_after_a_pause_closes_no_window(tmp_path: Path) -> None:
    """Whoever could not deliver meanwhile tries again in a moment."""
    clock = ManualClock(1_000 * S)
    views, clicks = LiveSource({"0": impressions_at(100)}), LiveSource({"0": impressions_at(100)})
    spec = JoinSpec((LabelSpec("click", "click", 60 * S),))
    plan = JoinPlan(spec, views, clicks, ListSink(), tmp_path, commit_every_s=0.0)
    with JoinerProcess(plan, clock) as process:
        until(lambda: process.waiting_count == 1, process.process_next_chunk)
        advance_idle_time(clock, process._inputs, 1.0)
        clock.advance_s(500.0)
        views.contents["0"] += impressions_at(600)
        until(lambda: process.waiting_count == 2, process.process_next_chunk)
    with JoinerProcess(plan, clock) as process:
        views.contents["0"] += impressions_at(601)
        clicks.contents["0"] += impressions_at(601)
        everything = {"impressions": {"0": 3}, "actions": {"0": 2}}
        until(lambda: process._inputs.positions == everything, process.process_next_chunk)
        assert process.waiting_count == 3
        views.is_over = clicks.is_over = True


def test_stopped_joiner_saves_its_consumed_records(tmp_path: Path) -> None:
    views, clicks = LiveSource({"0": impressions_at(10, 20)}), LiveSource({"0": []})
    spec = JoinSpec((LabelSpec("click", "click", 60 * S),))
    plan = JoinPlan(spec, views, clicks, ListSink(), tmp_path, commit_every_s=1e9)
    stop = threading.Event()
    with JoinerProcess(plan, ManualClock(1_000 * S)) as process:
        until(lambda: process.waiting_count == 2, process.process_next_chunk)
        stop.set()
        process.run(stop)
        views.is_over = clicks.is_over = True
    with JoinerProcess(plan) as process:
        assert process.waiting_count == 2
