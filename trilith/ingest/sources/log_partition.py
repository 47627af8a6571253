"""Read one local event log as a source partition, in chunks from a given offset."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import (
    CorruptSegmentError,
    CutShortError,
    NewerSegmentError,
    RecordsGoneError,
    SourceError,
)
from trilith.ingest.log.reader import MOST_MERGED_BYTES, LogCursor
from trilith.ingest.sources.nested.stored_columns import ColumnSelector
from trilith.ingest.stream.events import EventChunk, chunks_for_lost_range

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64
    from trilith.ingest.log.reader import LogReader
    from trilith.ingest.log.watermark import Watermark

logger = logging.getLogger(__name__)

_FAULTS = (CorruptSegmentError, RecordsGoneError, OSError, pa.ArrowException)
# Appends with different fields are merged only up to this many values, because each record gets all their columns.
_MOST_MERGED_CELLS = 1 << 21


@dataclass(frozen=True, slots=True)
class LogReadSettings:
    """The settings for reading an event log.

    columns: The columns to read, which may be nested ("user.id"), or None for all.
    skip_lost: Skip deleted or corrupt records instead of raising an error.
    chunk_rows: The number of records up to which consecutive appends are merged into one chunk.
    is_timed: Whether chunks include the time at which each record was appended (EventChunk.written_us).
    """

    columns: tuple[str, ...] | None
    skip_lost: bool
    chunk_rows: int
    is_timed: bool = False


class LogPartition:
    """A reader of one event log as a source partition. Partition offset 0 is the log's offset `first`."""

    def __init__(
        self, name: str, log: LogReader, first: int, begin: int, view: LogReadSettings
    ) -> None:
        self._name = name
        self._log = log
        self._first = first
        self._view = view
        # The log offset of the next record to yield. The cursor may have read further.
        self._next_offset = first + begin
        self._cursor = LogCursor(log, self._next_offset, is_timed=view.is_timed)
        self._select = None if view.columns is None else ColumnSelector(view.columns)

    @property
    def next_offset(self) -> int:
        """The partition offset of the next record."""
        return self._next_offset - self._first

    def read_to(self, end: Watermark) -> Iterator[EventChunk]:
        """Yield chunks from the current offset up to `end`, the point up to which the log is synced to disk.

        Raises SourceError at an unreadable record, after yielding the earlier ones.
        """
        if self._next_offset > end.end:
            raise CutShortError(
                self._name, self.next_offset, str(self._log.folder), max(0, end.end - self._first)
            )

        while self._next_offset < end.end:
            failure = None
            # The batches of the next chunk. `n_bytes` is their size before the columns were selected.
            held: list[pa.RecordBatch] = []
            rows = n_bytes = 0
            names: set[str] = set()
            try:
                for _, records in self._cursor.batches(end, self._view.chunk_rows):
                    columns = records if self._select is None else self._select(records)
                    is_full = rows + columns.num_rows > self._view.chunk_rows
                    new_names = set(columns.schema.names)
                    is_too_sparse = bool(new_names ^ names) and (
                        (rows + columns.num_rows) * len(names | new_names) > _MOST_MERGED_CELLS
                    )
                    if held and (is_full or is_too_sparse or n_bytes >= MOST_MERGED_BYTES):
                        yield self._build_chunk(concat_batches(held))
                        held = []
                        rows = 0
                        n_bytes = 0

                    names = names | new_names if held else new_names
                    held.append(columns)
                    rows += columns.num_rows
                    n_bytes += records.get_total_buffer_size()
                    if rows > self._view.chunk_rows:
                        # Earlier batches were yielded above, so this batch alone is too long. Split it.
                        for begin in range(0, rows, self._view.chunk_rows):
                            yield self._build_chunk(columns.slice(begin, self._view.chunk_rows))
                        held = []
                        rows = 0
                        n_bytes = 0
            except _FAULTS as error:
                failure = error

            if rows:
                yield self._build_chunk(concat_batches(held))
            if failure is not None:
                yield from self._skip_lost_records(failure)

    def close(self) -> None:
        self._cursor.close()

    def _build_chunk(self, columns: pa.RecordBatch) -> EventChunk:
        chunk = EventChunk.from_rows(self._name, self.next_offset, columns)
        self._next_offset += columns.num_rows
        written_us = self._write_times_us(columns.num_rows)
        return chunk if written_us is None else replace(chunk, written_us=written_us)

    def _write_times_us(self, rows: int) -> I64 | None:
        """Return the write times of the last `rows` records before `_next_offset`, or None unless `is_timed`."""
        written = self._cursor.written
        if written is None:
            return None

        # `written` has the end offset and the time of each append that is not fully consumed.
        ends, times = np.array(written, np.int64).T
        offsets = np.arange(self._next_offset - rows, self._next_offset)
        times_us: I64 = times[np.searchsorted(ends, offsets, "right")]
        del written[: int(np.searchsorted(ends, self._next_offset, "right"))]
        return times_us

    def _skip_lost_records(self, error: Exception) -> Iterator[EventChunk]:
        """Yield empty chunks that cover the records lost to `error`. Raises SourceError if they cannot be skipped."""
        lost = None
        is_lost = isinstance(error, CorruptSegmentError | RecordsGoneError)
        if self._view.skip_lost and is_lost and not isinstance(error, NewerSegmentError):
            lost = self._cursor.skip_lost()
        if lost is None:
            raise SourceError(
                self._name,
                self.next_offset,
                f"{error}{_error_advice(error)}",
                is_deleted=isinstance(error, RecordsGoneError),
            ) from error

        logger.warning("%s; skipping %d records", error, lost)
        begin = self.next_offset
        for chunk in chunks_for_lost_range(
            self._name, begin, begin + lost, self._view.columns or ()
        ):
            self._next_offset = self._first + chunk.span.end
            yield chunk


def _error_advice(error: Exception) -> str:
    if isinstance(error, RecordsGoneError):
        return "; keep records longer, or set source.on_lost: skip to resume at the oldest remaining record"
    if isinstance(error, CorruptSegmentError) and not isinstance(error, NewerSegmentError):
        return "; restore the file from a backup, or set source.on_lost: skip to resume after the damage"
    return ""
