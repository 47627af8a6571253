"""The chunks of raw columns with offsets that sources yield, and their rejected records."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import filter_rows
from trilith.model.columns.values import python_value
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, Bool

# The default number of records per chunk.
DEFAULT_CHUNK_ROWS = 8_192
# The width of the random sort keys of a shuffled partition. See EventChunk.keys.
KEY_BITS = 44
# How many characters of a row are shown in the dead-letter file.
_MAX_RECORD_CHARS = 1_000
# The prefix of the columns that Trilith adds to records for its own use.
INTERNAL = "@trilith:"
# The column with the number of entries in a libsvm or libffm line that the job does not use.
UNUSED_ENTRIES = INTERNAL + "unused_entries"
# The prefix of the names that line_column_name() returns.
_LINE = INTERNAL + "line:"
# The maximum number of offsets that one empty chunk covers when lost records are skipped.
_LOST_AT_ONCE = 65_536
_NO_COLUMNS = pa.RecordBatch.from_pydict({"nothing": pa.nulls(0)})
# Replaces an implausible event time for which no substitute is known. See ingest.stream.event_times.
NO_TIME = int(np.iinfo(np.int64).min)


def replace_bad_times(event_ts_us: I64) -> I64:
    """Replace each event time that is flagged as untrusted with its substitute, leaving NO_TIME as is.

    A flagged time is negative: it is stored as the bitwise complement of its substitute.
    """
    return np.where((event_ts_us < 0) & (event_ts_us != NO_TIME), ~event_ts_us, event_ts_us)


@dataclass(frozen=True, slots=True)
class RejectedRecord:
    """A record that cannot be used for training, with its position, the reason and its text.

    `reason` is one of a few fixed strings, so that reasons can be counted. It is a Reason if its code matters.
    `value` is the offending value.
    If the file is read in shuffled order, `in_file` is the record's original number in the file.
    """

    partition: str
    offset: int
    reason: str
    record: str
    value: str | None = None
    in_file: int | None = None


@dataclass(frozen=True, slots=True)
class EventChunk:
    """Consecutive records of one stream partition, parsed into columns. The caller owns the chunk.

    Every record in the offset range `span` became a row, was rejected or was skipped.

    offsets: Each row's offset, int64[n], ascending. rejected: The unusable records, in offset order.
    skipped: The number of records that were dropped on purpose (worker.stream.transformations).
    is_silent: For an empty chunk, whether the partition's server did not respond and may have more records.
    is_blocked: For a silent chunk, whether the server did respond, but an open transaction hides the next records.
    is_lost: For an empty chunk, whether its records were deleted or corrupted before they were read.
    written_us: Each row's append time by the server's clock, int64[n], if it was requested and is known.
    order: For a sorted partition, order[offset] is the position that the record had before sorting.
    keys: For a shuffled partition, each record's random sort key of KEY_BITS bits, ascending. Workers merge
        partitions in the order of these keys.
    """

    span: Span
    offsets: I64
    columns: pa.RecordBatch
    rejected: Sequence[RejectedRecord] = ()
    skipped: int = 0
    is_silent: bool = False
    written_us: I64 | None = None
    order: I64 | None = None
    keys: I64 | None = None
    is_blocked: bool = False
    is_lost: bool = False

    @classmethod
    def from_rows(cls, partition: str, begin: int, rows: pa.RecordBatch) -> EventChunk:
        """Return the chunk in which each record from the offset `begin` on is one of these rows."""
        end = begin + rows.num_rows
        return cls(Span(partition, begin, end), np.arange(begin, end), rows)

    @property
    def is_idle_marker(self) -> bool:
        """Whether this chunk only signals that a live partition has no new records. See Source.read()."""
        return self.span.begin == self.span.end

    def with_partition_name(self, partition: str) -> EventChunk:
        """Return the same records under another partition name."""
        if partition == self.span.partition:
            return self
        return replace(
            self,
            span=replace(self.span, partition=partition),
            rejected=[replace(record, partition=partition) for record in self.rejected],
        )

    def slice_offsets(self, begin: int, end: int) -> EventChunk:
        """Return the records at the offsets [begin, end). The rows outside that range are dropped."""
        first, last = np.searchsorted(self.offsets, (begin, end)).tolist()
        rejected = [record for record in self.rejected if begin <= record.offset < end]
        return replace(
            self,
            span=Span(self.span.partition, begin, end),
            offsets=self.offsets[first:last],
            columns=self.columns.slice(first, last - first),
            rejected=rejected,
            skipped=end - begin - (last - first) - len(rejected),
        )

    def keep_rows(self, kept: Bool) -> EventChunk:
        """Return the chunk with only the rows in the mask `kept`. The others count as skipped."""
        if kept.all():
            return self
        return replace(
            self,
            offsets=self.offsets[kept],
            columns=filter_rows(self.columns, kept),
            skipped=self.skipped + int(np.count_nonzero(~kept)),
        )


def idle_marker_chunk(partition: str, end: int, *, is_silent: bool = False) -> EventChunk:
    """Return the empty chunk that a live source yields if a partition is idle or does not respond."""
    span = Span(partition, end, end)
    return EventChunk(span, np.empty(0, np.int64), _NO_COLUMNS, is_silent=is_silent)


def chunks_for_lost_range(
    partition: str, begin: int, end: int, columns: Sequence[str] = ()
) -> Iterator[EventChunk]:
    """Yield empty chunks that advance the offset from `begin` to `end`, past deleted or missing records."""
    nothing = (
        pa.RecordBatch.from_pydict({name: pa.nulls(0) for name in columns})
        if columns
        else _NO_COLUMNS
    )
    for first in range(begin, end, _LOST_AT_ONCE):
        span = Span(partition, first, min(first + _LOST_AT_ONCE, end))
        lost = span.end - span.begin
        yield EventChunk(span, np.empty(0, np.int64), nothing, skipped=lost, is_lost=True)


def reject_rows(
    chunk: EventChunk, reasons: Mapping[int, str], values: Mapping[int, str] | None = None
) -> EventChunk:
    """Return the chunk with some rows moved to its rejected records.

    `reasons` and `values` are keyed by row number. A record's text is its row as JSON, cut to 1,000
    characters.
    """
    if not reasons:
        return chunk

    rows = sorted(reasons)
    rejected = [
        RejectedRecord(
            chunk.span.partition,
            int(chunk.offsets[row]),
            reasons[row],
            row_text(chunk.columns, row),
            None if values is None else values.get(row),
        )
        for row in rows
    ]

    good = np.ones(len(chunk.offsets), np.bool_)
    good[rows] = False
    return EventChunk(
        chunk.span,
        chunk.offsets[good],
        filter_rows(chunk.columns, good),
        sorted([*chunk.rejected, *rejected], key=lambda r: r.offset),
        chunk.skipped,
        keys=chunk.keys,
    )


def line_column_name(delimiter: str, quote: str | None, ids: Mapping[str, int]) -> str:
    """Return the name for an internal column that holds each record's original line of text.

    The name encodes the line's format, so that row_text() can recover the original ID strings from the line.
    ids: Maps each ID column's name to its field number in the line.
    """
    return _LINE + json.dumps([delimiter, quote or "", ids])


def row_text(columns: pa.RecordBatch, row: int) -> str:
    """Return a row as JSON, cut to 1,000 characters. Never raises."""
    named = zip(columns.schema.names, columns.columns, strict=True)
    record = {
        name: python_value(values[row]) for name, values in named if not name.startswith(INTERNAL)
    }

    # IDs that were read as integers get their original strings back.
    for name in columns.schema.names:
        if name.startswith(_LINE) and (line := columns[name][row].as_py()):
            delimiter, quote, ids = json.loads(name.removeprefix(_LINE))
            fields = line[:-1].split(delimiter)
            record |= {column: fields[field].strip(quote) for column, field in ids.items()}
    return json.dumps(record, default=str)[:_MAX_RECORD_CHARS]
