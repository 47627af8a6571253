"""The Source base class, and the chunks of raw columns with offsets that sources yield."""

# The default methods of Source ignore their arguments, and some do nothing.
# ruff: noqa: ARG002, B027

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.formatting import summarize_reasons
from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import CutShortError, SourceError
from trilith.model.columns.values import python_value
from trilith.model.recommender import logged
from trilith.model.record_kinds import Kind
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, U8, Bool
    from trilith.ingest.stream.skimming import Skim

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

# More records than any partition has.
BEYOND = 1 << 60
# The number of records that are previewed to find a partition's start time.
PREVIEWED_RECORDS = 16
# The default number of records per chunk.
DEFAULT_CHUNK_ROWS = 8_192
KEY_BITS = 44
# How many characters of a row are shown in the dead-letter file.
_MAX_RECORD_CHARS = 1_000


# A joiner writes each record's kind to the column COUNTER, as one of the strings below. See _KINDS_BY_MARK.
COUNTER = "tally"
NOT, SHOWN, ACTED, OUTSIDE = "not", "shown", "acted", "outside"
# A LABELED record has the final value of a label that arrives after its example, such as a purchase. The column
# FINAL_LABEL names that label.
LABELED, FINAL_LABEL = "labeled", logged.FINAL_LABEL
_KINDS_BY_MARK = {
    NOT: Kind.JOINED,
    SHOWN: Kind.VIEW,
    ACTED: Kind.ACTION,
    OUTSIDE: Kind.OUTSIDE,
    LABELED: Kind.FINAL_LABEL,
}
# In an action's record, the column that holds the time from the impression to the action.
ACTION_DELAY = "tally_delay_us"
# The prefix of the columns that Trilith adds to records for its own use.
INTERNAL = "@trilith:"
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

    `reason` is one of a few fixed strings, so that reasons can be counted. `value` is the offending value.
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
    skipped: The number of records that were dropped on purpose (worker.stream.skip_ranges).
    is_silent: For an empty chunk, whether the partition's server did not respond and may have more records.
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
    for at in range(begin, end, _LOST_AT_ONCE):
        span = Span(partition, at, min(at + _LOST_AT_ONCE, end))
        yield EventChunk(span, np.empty(0, np.int64), nothing, skipped=span.end - span.begin)


def close_stream(items: object) -> None:
    """Close an iterator if it has a close() method, as generators do."""
    close = getattr(items, "close", None)
    if close is not None:
        close()


def map_stream(function: Callable[[_Item], _Result], items: Iterable[_Item]) -> Iterator[_Result]:
    """Yield `function` of each item. Unlike map(), this closes `items` if it is closed or if `function` raises."""
    try:
        for item in items:
            yield function(item)
    finally:
        close_stream(items)


def read_with_context(
    read: Callable[[int], Iterator[EventChunk]], begin: int, context: int
) -> Iterator[EventChunk]:
    """Yield a partition's chunks from `context` records before `begin`, or fewer if retention deleted them.

    Deleted records before `begin` are skipped without an error.
    """
    at = max(0, begin - context)
    while True:
        chunks = read(at)
        try:
            for chunk in chunks:
                at = chunk.span.end
                yield chunk
        except SourceError as error:
            if at >= begin or not error.is_deleted:
                raise
            at = begin - (begin - at) // 8
        else:
            return
        finally:
            close_stream(chunks)


class Source(ABC):
    """A replayable stream, in which a partition and an offset always identify the same record.

    A subclass implements partitions() and read(). The defaults of the other methods suit finite, fixed data.

    is_live: Whether read() waits for new records instead of ending. New partitions may also appear.
    may_grow: Whether producers may still append records, as to an event log, even if read() does not wait for them.
    has_retention: Whether the source deletes old records. See retain_from().
    needs_saved_names: Whether partition names depend on when the source was opened. See keep_starts().
    """

    is_live = may_grow = has_retention = needs_saved_names = False

    @abstractmethod
    def partitions(self) -> Sequence[str]:
        """Return the partition names, in a fixed order."""

    @abstractmethod
    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Yield chunks from the offset `begin` to the end of the partition, in order and without gaps.

        At the end, a live source yields an empty chunk (idle_marker_chunk), and polls again when it is resumed.
        If the server does not respond, that chunk has `is_silent` set. Other partitions need not wait for a
        silent one, but it may have more records.

        Raises SourceError if the partition cannot be read to its end. Earlier chunks stay valid.
        """

    def skim(self, partition: str, begin: int, skim: Skim) -> Iterator[EventChunk]:
        """Read like read(), but parse the columns that `skim` does not request only on demand, if possible."""
        return self.read(partition, begin)

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """Cheaply yield at least a partition's first PREVIEWED_RECORDS records. Raises SourceError."""
        return self.read(partition, 0)

    def count_records(self, partition: str) -> int:
        """Return a partition's current number of offsets, or BEYOND if it has no end. Raises SourceError."""
        return count_records(lambda begin: self.read(partition, begin))

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Match partitions by content to the `known` names from earlier reads. Return notices for the user."""
        return []

    def keep_starts(self, names: Collection[str]) -> None:
        """Reuse the partition names that an earlier run saved, each of which contains the offset where reading began.

        A partition that is not in `names` was added after that run, and is read from its beginning.
        """

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        """Restore the training progress, on which the partitions may depend. Call this before partitions().

        learned: For each partition, the offset that all training passes have reached.
        event_ts_us: The latest event time trained on. Workers pass None and read their assigned partitions.
        """

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Keep each partition's records from the offsets `positions` on, until `consumer` calls again.

        Raises ingest.errors.SinkError or OSError.
        """

    def wait(self, timeout_s: float) -> None:
        """Block until a live source may have new records, or for at most `timeout_s` seconds."""

    def unreadable_reason(self) -> str | None:
        """Return why a live source has an outage, during which it appears idle, or None. Does not block."""
        return None

    def drifting_columns(self) -> Sequence[str]:
        """Return the columns whose values drift in the stored record order. Only a shuffled source reports any."""
        return ()

    def filter_owned_records(self, chunk: EventChunk) -> EventChunk:
        """Return only this joiner's records of a chunk, if several joiners share the source. Raises SourceError."""
        return chunk

    def has_new_partitions(self) -> bool:
        """Return whether a joiner must call partitions() again before it advances its watermark."""
        return False


class WrappedSource(Source):
    """A source that forwards every call to another one. A subclass changes names or records.

    To rename partitions, override partitions() and _locate(). To change records, override _convert().
    `others` are finite sources that hold further partitions. They receive only the calls that read, match or
    resume those partitions.
    """

    def __init__(self, source: Source, *others: Source) -> None:
        self._source = source
        self._others = others
        self.is_live = source.is_live
        self.may_grow = source.may_grow
        self.has_retention = source.has_retention
        self.needs_saved_names = source.needs_saved_names

    def partitions(self) -> Sequence[str]:
        return self._source.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        source, name = self._locate(partition)
        yield from self._convert(partition, source.read(name, begin))

    def skim(self, partition: str, begin: int, skim: Skim) -> Iterator[EventChunk]:
        source, name = self._locate(partition)
        yield from self._convert(partition, source.skim(name, begin, skim))

    def preview(self, partition: str) -> Iterator[EventChunk]:
        source, name = self._locate(partition)
        yield from self._convert(partition, source.preview(name))

    def count_records(self, partition: str) -> int:
        source, name = self._locate(partition)
        return source.count_records(name)

    def match_partitions(self, known: Collection[str]) -> list[str]:
        notes = []
        for source in (*self._others, self._source):
            notes += source.match_partitions(self._names_in(source, known))
        return notes

    def keep_starts(self, names: Collection[str]) -> None:
        self._source.keep_starts(self._names_in(self._source, names))

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        for source in (*self._others, self._source):
            source.resume(self._offsets_in(source, learned), event_ts_us)

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        self._source.retain_from(consumer, self._offsets_in(self._source, positions))

    def wait(self, timeout_s: float) -> None:
        self._source.wait(timeout_s)

    def unreadable_reason(self) -> str | None:
        return self._source.unreadable_reason()

    def drifting_columns(self) -> Sequence[str]:
        return self._source.drifting_columns()

    def filter_owned_records(self, chunk: EventChunk) -> EventChunk:
        source, name = self._locate(chunk.span.partition)
        owned = source.filter_owned_records(chunk.with_partition_name(name))
        return owned.with_partition_name(chunk.span.partition)

    def has_new_partitions(self) -> bool:
        return self._source.has_new_partitions()

    def _locate(self, partition: str) -> tuple[Source, str]:
        """Return the wrapped source that holds a partition, and the partition's name in that source."""
        return self._source, partition

    def _convert(self, partition: str, chunks: Iterator[EventChunk]) -> Iterator[EventChunk]:
        """Turn chunks of a wrapped source into chunks of this source's `partition`."""
        return (chunk.with_partition_name(partition) for chunk in chunks)

    def _offsets_in(self, source: Source, offsets: Mapping[str, int]) -> dict[str, int]:
        """Return the entries of `offsets` that belong to the wrapped `source`, keyed by that source's partition names."""
        located = ((*self._locate(partition), offset) for partition, offset in offsets.items())
        return {name: offset for owner, name, offset in located if owner is source}

    def _names_in(self, source: Source, partitions: Collection[str]) -> list[str]:
        return list(self._offsets_in(source, dict.fromkeys(partitions, 0)))


class ReadFailures:
    """A thread-safe record of a source's read errors. Call it to get the current error text, or None."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._errors: dict[str, str] = {}

    def clear(self) -> None:
        """Clear the recorded read failures before all partitions are retried."""
        self._errors = {}

    def record(self, error: SourceError) -> None:
        """Record that one partition has failed while the others continue."""
        self._errors = {**self._errors, error.partition: str(error)}

    def __call__(self) -> str | None:
        """Return why some records cannot be read, or None if all can."""
        return self._source.unreadable_reason() or summarize_reasons(self._errors.values()) or None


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
    record = {name: python_value(own[row]) for name, own in named if not name.startswith(INTERNAL)}
    for name in columns.schema.names:
        if name.startswith(_LINE) and (line := columns[name][row].as_py()):
            delimiter, quote, ids = json.loads(name.removeprefix(_LINE))
            fields = line[:-1].split(delimiter)
            record |= {column: fields[at].strip(quote) for column, at in ids.items()}
    return json.dumps(record, default=str)[:_MAX_RECORD_CHARS]


def is_tallied(columns: pa.RecordBatch) -> bool:
    """Return whether a joiner has marked the records with their kinds."""
    at = columns.schema.get_field_index(COUNTER)
    return at >= 0 and pt.is_string(columns.column(at).type)


def tally_kinds(columns: pa.RecordBatch) -> U8:
    """Return the kinds with which a joiner has marked the records. An unmarked record is an example."""
    if not is_tallied(columns):
        return np.zeros(columns.num_rows, np.uint8)
    marks: Any = pc.index_in(columns[COUNTER], pa.array([*_KINDS_BY_MARK]))
    kinds = np.array([*_KINDS_BY_MARK.values(), Kind.EXAMPLE], np.uint8)
    return kinds[np.asarray(marks.fill_null(-1), np.int32)]


def has_final_labels(columns: pa.RecordBatch) -> bool:
    """Return whether the batch has the column that marks the final values of late labels, such as purchases."""
    at = columns.schema.get_field_index(FINAL_LABEL)
    return at >= 0 and pt.is_string(columns.column(at).type)


def final_label_mask(columns: pa.RecordBatch, label: str) -> Bool:
    """Return a mask of the LABELED records that hold the final value of `label`."""
    if not has_final_labels(columns):
        return np.zeros(columns.num_rows, np.bool_)
    return np.asarray(pc.is_in(columns[FINAL_LABEL], pa.array([label])))


def count_records(read: Callable[[int], Iterator[EventChunk]], default: int = BEYOND) -> int:
    """Count a partition's records by reading past its end, which raises a CutShortError with the count.

    Return `default` if no such error is raised, as for an endless stream.
    """
    try:
        next(read(BEYOND), None)
    except CutShortError as error:
        return error.records
    return default
