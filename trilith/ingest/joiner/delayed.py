"""The join of a labeled log with itself: its records again, in the order in which their labels arrived.

A record already holds its label, so no keys are matched. It only waits in the joiner's segments (docs/design/joiner.md#replay).
A segment is a numbered group of stored records, and a record's place is its row in that group.
"""

from __future__ import annotations

import heapq
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, serialize
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, INTERNAL

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U64

# The int64 columns that a replay adds to each record. KNOWN is the label's arrival time, or NOT_YET in the
# copy that is only shown. SHOWN_AT is the event time, and OFFSET is the record's offset in its source.
# All labels of the records before the offset OLDEST came earlier in the stream.
KNOWN = INTERNAL + "known_us"
SHOWN_AT = INTERNAL + "shown_us"
OFFSET = INTERNAL + "offset"
OLDEST = INTERNAL + "oldest"
COLUMNS = (KNOWN, SHOWN_AT, OFFSET, OLDEST)
NOT_YET = -1
# As `until_us`, this takes all remaining records. As the OLDEST of the last one, it means that no label follows.
NONE_LEFT = int(np.iinfo(np.int64).max)


def with_delay_columns(records: pa.RecordBatch, *values: I64) -> pa.RecordBatch:
    """Append the values of the first COLUMNS to the records."""
    names = [*records.schema.names, *COLUMNS[: len(values)]]
    return pa.RecordBatch.from_arrays([*records.columns, *map(arrow_array, values)], names=names)


def delay_column(records: pa.RecordBatch, name: str) -> I64:
    """Return one of COLUMNS. A batch without rows need not have it."""
    if not records.num_rows:
        return np.empty(0, np.int64)
    values: I64 = records.column(name).to_numpy()
    return values


class _SortedRun(NamedTuple):
    """The waiting records of one chunk, sorted by arrival time. The first two fields order the heap.

    next_us: The earliest arrival time of a label, which is known_us[0].
    first_offset: The source offset of the chunk's first record, even after that record has left the run.
    known_us, ties: Each record's arrival time of its label, and its sort key among equal times.
    places: Each record's row in the segment.
    """

    next_us: int
    first_offset: int
    segment: int
    known_us: I64
    ties: U64
    places: I64

    def slice(self, rows: slice) -> _SortedRun:
        """Return a view of a non-empty range of the records."""
        known_us = self.known_us[rows]
        ties = self.ties[rows]
        places = self.places[rows]
        return _SortedRun(int(known_us[0]), self.first_offset, self.segment, known_us, ties, places)


class WaitingRecords:
    """Records that wait for their labels, in memory or in a temporary folder. Not thread-safe."""

    def __init__(self) -> None:
        from trilith.ingest.joiner.segments import Segments

        self._segments = Segments(self._load_segment)
        self._runs: list[
            _SortedRun
        ] = []  # a heap, with the run whose next label arrives first on top
        self._resources = ExitStack()
        self._folder: Path | None = None
        # The first segment that is not on disk.
        self._first_unsaved = 0

    def close(self) -> None:
        self._resources.close()

    def add(
        self, records: pa.RecordBatch, known_us: I64, shown_us: I64, offsets: I64, ties: U64
    ) -> None:
        """Hold records until `known_us`. Labels that arrive at the same time are ordered by `ties`."""
        if records.num_rows:
            segment, begin = self._segments.add(
                with_delay_columns(records, known_us, shown_us, offsets)
            )
            order = np.argsort(known_us, kind="stable")
            run = _SortedRun(
                next_us=int(known_us[order[0]]),
                first_offset=int(offsets[0]),
                segment=segment,
                known_us=known_us[order],
                ties=ties[order],
                places=begin + order,
            )
            heapq.heappush(self._runs, run)

    def take_due(self, until_us: int, memory_bytes: int) -> Iterator[pa.RecordBatch]:
        """Yield the records whose labels arrive by `until_us`, in that order and with all COLUMNS.

        The records that still wait are moved to disk if they take more than `memory_bytes`.
        """
        # Every record before the first offset of the earliest waiting run was yielded by an earlier call.
        oldest = min((run.first_offset for run in self._runs), default=0)
        due = sorted(self._take_due(until_us), key=lambda run: run.first_offset)
        if due:
            ties = np.concatenate([run.ties for run in due])
            known_us = np.concatenate([run.known_us for run in due])
            order = np.lexsort((ties, known_us))  # by arrival time, and then by `ties`
            run_lengths = [len(run.places) for run in due]
            segments = np.repeat([run.segment for run in due], run_lengths)[order]
            places = np.concatenate([run.places for run in due])[order]

            for begin in range(0, len(order), DEFAULT_CHUNK_ROWS):
                part = slice(begin, begin + DEFAULT_CHUNK_ROWS)
                rows = self._segments.take(segments[part], places[part])
                self._segments.release(segments[part])
                oldest_offsets = np.full(rows.num_rows, oldest)
                is_last_part = part.stop >= len(order)
                if until_us == NONE_LEFT and is_last_part:
                    oldest_offsets[-1] = NONE_LEFT
                yield rows.append_column(OLDEST, arrow_array(oldest_offsets))
                self._spill_to_disk(memory_bytes)
        self._spill_to_disk(memory_bytes)

    def _take_due(self, until_us: int) -> Iterator[_SortedRun]:
        """Yield the part of each run that is due by `until_us`, and keep the rest in the heap."""
        while self._runs and self._runs[0].next_us <= until_us:
            run = heapq.heappop(self._runs)
            count = int(np.searchsorted(run.known_us, until_us, "right"))
            yield run.slice(slice(count))
            if count < len(run.places):
                heapq.heappush(self._runs, run.slice(slice(count, None)))

    def _spill_to_disk(self, memory_bytes: int) -> None:
        """Delete the files of finished segments. If memory is over the limit, save all full segments and evict some."""
        for number in self._segments.take_released_segments():
            if number < self._first_unsaved:
                self._segment_path(number).unlink(missing_ok=True)
        if self._segments.n_bytes > memory_bytes:
            for number, rows in self._segments.full_segments(self._first_unsaved):
                self._segment_path(number).write_bytes(serialize(rows))
            self._first_unsaved = self._segments.newest
            self._segments.evict(memory_bytes)

    def _load_segment(self, number: int) -> pa.RecordBatch:
        # Mapped, because labels in random order take a few rows from each of many segments.
        with pa.memory_map(str(self._segment_path(number))) as file:
            return pa.ipc.open_stream(file).read_next_batch()

    def _segment_path(self, number: int) -> Path:
        if self._folder is None:
            folder = tempfile.TemporaryDirectory(prefix="trilith-waiting-")
            self._folder = Path(self._resources.enter_context(folder))
        return self._folder / str(number)
