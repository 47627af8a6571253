"""A source made of lists, for tests: it cuts its chunks wherever the test wants."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.events import EventChunk, RejectedRecord
from trilith.ingest.stream.source import Source
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.ps.stream import Span
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from trilith.worker.stream.micro_batch import MicroBatch

TIMED = EventTimeSpec("ts", "us")
UNTIMED = OffsetClock()


@dataclass
class ListSource(Source):
    """Partitions of n records; record i has value i, or is rejected where i is in bad.

    times: by partition, event times in microseconds; None cannot be read. breaks: by partition, the
    record at which reading fails. reached: up to where they have been read.
    """

    sizes: dict[str, int]
    chunk_sizes: list[int] = field(default_factory=lambda: [3])
    bad: frozenset[int] = frozenset()
    times: Mapping[str, Sequence[int | None]] = field(default_factory=dict)
    breaks: dict[str, int] = field(default_factory=dict)
    open_reads: int = 0
    most_open: int = 0
    reached: dict[str, int] = field(default_factory=dict)

    def partitions(self) -> Sequence[str]:
        return list(self.sizes)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        self.open_reads += 1
        self.most_open = max(self.most_open, self.open_reads)
        try:
            at, k = begin, 0
            last = self.breaks.get(partition, self.sizes.get(partition, 0))
            while at < last:
                end = min(at + self.chunk_sizes[k % len(self.chunk_sizes)], last)
                self.reached[partition] = max(end, self.reached.get(partition, 0))
                yield self.chunk(partition, at, end)
                at, k = end, k + 1
            if partition in self.breaks or partition not in self.sizes:
                raise SourceError(partition, at, "torn")
        finally:
            self.open_reads -= 1

    def chunk(self, partition: str, begin: int, end: int) -> EventChunk:
        good = [i for i in range(begin, end) if i not in self.bad]
        columns = {"value": pa.array(good, pa.int64())}
        if partition in self.times:
            columns["ts"] = pa.array([self.times[partition][i] for i in good], pa.int64())
        return EventChunk(
            Span(partition, begin, end),
            np.array(good, np.int64),
            pa.RecordBatch.from_pydict(columns),
            [
                RejectedRecord(partition, i, "bad", str(i))
                for i in range(begin, end)
                if i in self.bad
            ],
        )


def timed_source(
    times: Mapping[str, Sequence[int | None]],
    chunk_sizes: list[int] | None = None,
    bad: frozenset[int] = frozenset(),
) -> ListSource:
    """Partitions of as many records as they have times."""
    sizes = {name: len(timestamps) for name, timestamps in times.items()}
    return ListSource(sizes, chunk_sizes or [3], bad, times)


def reader_of(source: ListSource, batch_size: int, max_jump_us: int | None = None) -> StreamReader:
    """In the order of time where the source has times, or else one partition after another."""
    return StreamReader(
        source,
        TIMED if source.times else UNTIMED,
        columns=("value",),
        batch_size=batch_size,
        max_jump_us=max_jump_us,
    )


def read(source: ListSource, batch_size: int, max_jump_us: int | None = None) -> list[MicroBatch]:
    """The whole stream."""
    return list(reader_of(source, batch_size, max_jump_us).read(source.partitions(), ()))


def assert_chunk_consistent(chunk: EventChunk) -> None:
    """Every position of the span is either a row or a rejected record, in order."""
    rows = chunk.offsets.tolist()
    rejected = [r.offset for r in chunk.rejected]
    assert rows == sorted(rows)
    assert rejected == sorted(rejected)
    assert not set(rows) & set(rejected)
    assert set(rows + rejected) <= set(range(chunk.span.begin, chunk.span.end))
    assert len(rows + rejected) + chunk.skipped == chunk.span.end - chunk.span.begin
    assert chunk.columns.num_rows == len(rows)


def assert_batch_consistent(batch: MicroBatch) -> None:
    """Every place is a row, a misfit or skipped, in order, and knows where it came from."""
    rows = batch.places.tolist()
    invalid_records = [invalid_record.place for invalid_record in batch.invalid_records]
    assert rows == sorted(set(rows))
    assert invalid_records == sorted(set(invalid_records))
    assert not set(rows) & set(invalid_records)
    assert set(rows + invalid_records) <= set(range(batch.begin, batch.end))
    assert len(rows) + len(invalid_records) + batch.skipped == batch.end - batch.begin
    assert batch.columns.num_rows == len(batch.event_ts_us) == len(rows)
    assert sum(span.end - span.begin for span in batch.spans) == batch.end - batch.begin
    for invalid_record in batch.invalid_records:
        assert batch.partition_and_offset_at(invalid_record.place) == (
            invalid_record.record.partition,
            invalid_record.record.offset,
        )


def order_of(batches: Iterable[MicroBatch]) -> list[tuple[str, int]]:
    """The records, each as its partition and offset, in the order of the stream."""
    found = []
    for batch in batches:
        at = list(batch.offsets)
        for i in range(batch.end - batch.begin):
            number = 0 if batch.origins is None else int(batch.origins[i])
            found.append((batch.partitions[number], at[number]))
            at[number] += 1
    return found
