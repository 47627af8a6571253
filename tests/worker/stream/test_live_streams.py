"""A live stream yields every record once, waits for none, and reads history as a finished stream does."""

from __future__ import annotations

import errno
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.streams import (
    TIMED,
    UNTIMED,
    ListSource,
    assert_batch_consistent,
    order_of,
    read,
    timed_source,
)
from trilith.ingest.errors import SourceError
from trilith.ingest.stream.events import idle_marker_chunk
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.worker.stream.micro_batch import MicroBatch

HOUR = 3_600 * 1_000_000


@dataclass
class GrowingSource(ListSource):
    """Of each partition, only the first `there` records are there; each wait brings more of them.

    arrivals: at each wait, how many more of each partition in turn; then nothing comes any more. waits: how
    often somebody waited.
    """

    there: dict[str, int] = field(default_factory=dict)
    arrivals: list[int] = field(default_factory=list)
    waits: int = 0
    is_live: bool = True

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        at = begin
        while True:
            end = min(at + self.chunk_sizes[0], self.there.get(partition, 0))
            if at < end:
                yield self.chunk(partition, at, end)
                at = end
            else:
                yield idle_marker_chunk(partition, at)

    def wait(self, timeout_s: float) -> None:
        assert timeout_s > 0
        names = list(self.sizes)
        for turn, name in enumerate(names):
            place = self.waits * len(names) + turn
            more = self.arrivals[place] if place < len(self.arrivals) else 0
            self.there[name] = min(self.sizes[name], self.there.get(name, 0) + more)
        self.waits += 1


def growing_source(
    times: Sequence[Sequence[int]], there: int, arrivals: list[int], chunk: int
) -> GrowingSource:
    named = {f"p{number}": list(timestamps) for number, timestamps in enumerate(times)}
    return GrowingSource(
        {name: len(timestamps) for name, timestamps in named.items()},
        [chunk],
        times=named,
        there={name: min(there, len(timestamps)) for name, timestamps in named.items()},
        arrivals=arrivals,
    )


def read_until_idle(
    source: GrowingSource, batch_size: int, max_jump_us: int | None
) -> list[MicroBatch]:
    """What is read until nothing has come for a while."""
    reader = StreamReader(
        source,
        TIMED if source.times else UNTIMED,
        columns=("value",),
        batch_size=batch_size,
        max_jump_us=max_jump_us,
        is_over=lambda: source.waits > len(source.arrivals) + 2,
    )
    return list(reader.read(source.partitions(), ()))


times_of_partitions = st.lists(
    st.lists(st.integers(0, 9).map(lambda hour: hour * HOUR), max_size=12).map(sorted),
    min_size=1,
    max_size=4,
)


@given(
    times=times_of_partitions,
    there=st.integers(0, 12),
    arrivals=st.lists(st.integers(0, 4), max_size=40),
    chunk=st.integers(1, 5),
    batch_size=st.integers(1, 7),
    max_jump_us=st.none() | st.just(3 * HOUR),
)
def test_every_record_is_read_once_in_partition_order(
    times: list[list[int]],
    there: int,
    arrivals: list[int],
    chunk: int,
    batch_size: int,
    max_jump_us: int | None,
) -> None:
    source = growing_source(times, there, arrivals, chunk)
    found = read_until_idle(source, batch_size, max_jump_us)
    for batch in found:
        assert_batch_consistent(batch)
    order = order_of(found)
    for name in source.partitions():
        own = [offset for partition, offset in order if partition == name]
        assert own == list(range(source.there[name]))


@given(
    times=times_of_partitions,
    chunk=st.integers(1, 5),
    batch_size=st.integers(1, 7),
    max_jump_us=st.none() | st.just(3 * HOUR),
)
def test_backlog_is_batched_like_a_finite_stream(
    times: list[list[int]], chunk: int, batch_size: int, max_jump_us: int | None
) -> None:
    source = growing_source(times, 12, [], chunk)
    finished = timed_source(
        {f"p{number}": timestamps for number, timestamps in enumerate(times)}, [chunk]
    )
    expected = read(finished, batch_size, max_jump_us)
    found = read_until_idle(source, batch_size, max_jump_us)
    assert [batch.spans for batch in found] == [batch.spans for batch in expected]
    assert order_of(found) == order_of(expected)
    assert [batch.event_ts_us.tolist() for batch in found] == [
        batch.event_ts_us.tolist() for batch in expected
    ]


def test_idle_partition_does_not_block_other_partitions() -> None:
    source = growing_source([[1, 2, 3], [1, 5, 6, 7]], 1, [0, 3, 0, 0, 2], 8)
    found = read_until_idle(source, 100, None)
    assert order_of(found)[:5] == [("p0", 0), ("p1", 0), ("p1", 1), ("p1", 2), ("p1", 3)]


def test_records_do_not_wait_for_a_full_batch() -> None:
    source = growing_source([list(range(9))], 4, [5], 8)
    assert [len(batch.places) for batch in read_until_idle(source, 1_000, None)] == [4, 5]


def test_missing_records_needed_by_a_lagging_shard_are_counted_as_lost() -> None:
    source = growing_source([[1, 2, 3]], 3, [], 8)
    reader = StreamReader(
        source, TIMED, columns=("value",), batch_size=10, is_over=lambda: source.waits > 0
    )
    found = list(reader.read(["p0"], [{"p0": 0}, {"p0": 5}]))
    assert [len(batch.invalid_records) for batch in found] == [0, 2]


def test_catching_up_on_a_deleted_file_does_not_end_a_paused_live_job() -> None:
    source, broken = growing_source([[1, 2, 3]], 3, [], 8), list[SourceError]()
    error = SourceError("p0", 1, "the file is gone")
    source.read = Mock(side_effect=error)  # type: ignore[method-assign]
    reader = StreamReader(source, TIMED, columns=("value",), batch_size=10, on_broken=broken.append)
    [lost] = reader.read(["p0"], [{"p0": 1}, {"p0": 3}], only_uneven=True)
    assert [invalid.record.offset for invalid in lost.invalid_records] == [1, 2]
    assert broken == [error]


@pytest.mark.parametrize(("is_failing", "last_s"), [(False, 0.1), (True, 0.02)])
def test_idle_stream_polling_backs_off_except_during_io_error_retries(
    is_failing: bool, last_s: float
) -> None:
    """The backoff after an I/O error is counted in polls."""
    source, waits = growing_source([[1]], 0, [], 8), list[float]()
    source.wait = Mock(side_effect=waits.append)  # type: ignore[method-assign]
    if is_failing:
        error = SourceError("p0", 0, "stuck")
        error.__cause__ = OSError(errno.EIO, "stuck")
        source.read = Mock(return_value=iter(Mock(side_effect=error), None))  # type: ignore[method-assign]
    reader = StreamReader(
        source, TIMED, columns=("value",), batch_size=10, is_over=lambda: len(waits) > 100
    )
    assert not list(reader.read(["p0"], [{}]))
    assert (waits[0], waits[-1]) == (0.02, last_s)


@pytest.mark.parametrize("is_lacking", [False, True])
def test_two_minute_file_system_outage_loses_no_records(is_lacking: bool) -> None:
    """Neither those that come next, nor those that only some shard has."""
    source = growing_source([[1, 2, 3, 4, 5], [1, 2]], 5, [], 2)
    read, within_two_minutes = source.read, 120 / 0.01  # a file is waited for that long at a time

    def failing(partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in read(partition, begin):
            if partition == "p0" and chunk.span.begin == 2 and source.waits < within_two_minutes:
                raise SourceError(partition, 2, "stuck") from OSError(errno.EIO, "stuck")
            yield chunk

    source.read = failing  # type: ignore[method-assign]
    reader = StreamReader(
        source, TIMED, columns=("value",), batch_size=10, is_over=lambda: source.waits > 20_000
    )
    states = [{"p0": 0, "p1": 0}, {"p0": 5 * is_lacking, "p1": 0}]
    found = list(reader.read(["p0", "p1"], states))
    assert sum(len(batch.places) for batch in found) == 7
    assert not [record for batch in found for record in batch.invalid_records]


def test_records_needed_by_a_lagging_shard_are_awaited_during_a_source_outage() -> None:
    """As where a broker is away when a worker takes its partitions over."""
    source = growing_source([[1, 2, 3, 4, 5]], 5, [], 2)
    read_on = source.read

    def read(partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in read_on(partition, begin):
            for _ in range(3):
                yield idle_marker_chunk(partition, chunk.span.begin, is_silent=True)
            yield chunk

    source.read = read  # type: ignore[method-assign]
    reader = StreamReader(
        source, TIMED, columns=("value",), batch_size=10, is_over=lambda: source.waits > 20
    )
    found = list(reader.read(["p0"], [{"p0": 0}, {"p0": 5}]))
    assert [(len(batch.places), len(batch.invalid_records)) for batch in found] == [(5, 0)]
