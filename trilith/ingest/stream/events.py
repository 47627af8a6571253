"""The Source interface, and the chunks of raw columns with offsets that sources yield."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol, cast, runtime_checkable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.formatting import summarize_reasons
from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import CutShortError, SourceError
from trilith.model.columns.values import python_value
from trilith.model.recommender import logged
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.stream.skimming import Skim

# More records than any partition has.
BEYOND = 1 << 60


# The number of records that are previewed to find a partition's start time.
PREVIEWED_RECORDS = 16
# The default number of records per chunk.
DEFAULT_CHUNK_ROWS = 8_192
KEY_BITS = 44
# How many characters of a row are shown in the dead-letter file.
_MAX_RECORD_CHARS = 1_000


# The column that says how a record updates statistics, which are known before its example is due. NOT marks a
# training example that is not counted. SHOWN and ACTED mark count-only records. OUTSIDE marks a feed's outside
# events and catalog updates, which other models on the same stream skip if they cannot use them.
COUNTER = "tally"
NOT, SHOWN, ACTED, OUTSIDE = "not", "shown", "acted", "outside"
# A LABELED record follows its example when a deferred label is final. The column FINAL_LABEL names that label.
LABELED, FINAL_LABEL = "labeled", logged.FINAL_LABEL
# The column of an ACTED record with the time from the impression to the action.
ACTION_DELAY = "tally_delay_us"
# The prefix of the columns that Trilith adds to records for its own use.
INTERNAL = "@trilith:"
_LINE = INTERNAL + "line:"
# The maximum length of a chunk that skips offsets without records.
_LOST_AT_ONCE = 65_536
_NO_COLUMNS = pa.RecordBatch.from_pydict({"nothing": pa.nulls(0)})
# The event time of a record whose own time is implausible. See ingest.stream.event_times.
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
    `in_file` is the record's number in its file, if that is shuffled.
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
    order: If the partition is sorted, the position before sorting of each of its records, by offset.
    keys: If it is shuffled, each record's ascending random key of KEY_BITS bits, by which partitions are merged.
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

    @property
    def is_idle_marker(self) -> bool:
        """Whether this chunk only signals that a live partition has no new records. See LiveSource."""
        return self.span.begin == self.span.end

    def with_partition_name(self, partition: str) -> EventChunk:
        """Return the same records under another partition name."""
        return replace(
            self,
            span=replace(self.span, partition=partition),
            rejected=[replace(record, partition=partition) for record in self.rejected],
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


def read_with_context(
    read: Callable[[int], Iterator[EventChunk]], begin: int, context: int
) -> Iterator[EventChunk]:
    """Yield a partition's chunks from `context` records before `begin`, or fewer if retention deleted them.

    Deleted records before `begin` leave a gap, and are no error.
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


class Source(Protocol):
    """A replayable stream, in which a partition and an offset always identify the same record."""

    def partitions(self) -> Sequence[str]:
        """Return the partition names, in a fixed order."""
        ...

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Yield chunks from the offset `begin` to the end of the partition, in order and without gaps.

        Raises ingest.errors.SourceError if the partition cannot be read to its end. Earlier chunks stay
        valid.
        """
        ...


@runtime_checkable
class LiveSource(Source, Protocol):
    """A source that can still receive records and partitions.

    If `is_live`, read() never ends. It yields existing records as a finite source would, then immediately
    yields an empty chunk (idle_marker_chunk), and polls again when it is resumed. If the server does not respond,
    that chunk has `is_silent` set. Other partitions need not wait for it, but it does not prove that the
    partition is idle.
    """

    @property
    def is_live(self) -> bool:
        """Whether records may still be added."""
        ...

    def wait(self, timeout_s: float) -> None:
        """Block until any partition may have new records, or for at most `timeout_s` seconds."""
        ...


def as_live_source(source: Source) -> LiveSource | None:
    """Return the source if it is live, or else None."""
    # Readers call this at every poll, and isinstance() of a protocol is slow.
    is_live = hasattr(source, "wait") and getattr(source, "is_live", False)
    return cast("LiveSource", source) if is_live else None


@runtime_checkable
class Interruptible(Protocol):
    """A live source that appears idle during an outage and recovers by itself."""

    def unreadable_reason(self) -> str | None:
        """Return why the source is currently unreadable, or None if it is readable. Does not block."""
        ...


def outage_reason(source: Source) -> str | None:
    return source.unreadable_reason() if isinstance(source, Interruptible) else None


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
        return outage_reason(self._source) or summarize_reasons(self._errors.values()) or None


@runtime_checkable
class ShufflingSource(Protocol):
    """A source that may shuffle its records."""

    def drifting_columns(self) -> Sequence[str]:
        """Return the columns that change from the first records to the last, if those are shuffled."""
        ...


@runtime_checkable
class PreviewableSource(Protocol):
    """A source that can return the first records of a partition cheaply."""

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """Cheaply yield at least a partition's first PREVIEWED_RECORDS records. Raises SourceError."""
        ...


def preview(source: Source, partition: str) -> Iterator[EventChunk]:
    """Yield the first records of a partition, cheaply if the source supports it."""
    if isinstance(source, PreviewableSource):
        return source.preview(partition)
    return source.read(partition, 0)


@runtime_checkable
class SkimmableSource(Protocol):
    """A source that can defer the parsing of columns. Otherwise skim() is like read()."""

    def skim(self, partition: str, begin: int, skim: Skim | None) -> Iterator[EventChunk]: ...


def read_or_skim(
    source: Source, partition: str, begin: int, skim: Skim | None
) -> Iterator[EventChunk]:
    """Yield a partition's chunks from `begin`, skimmed if that is requested and the source supports it."""
    if skim is not None and isinstance(source, SkimmableSource):
        return source.skim(partition, begin, skim)
    return source.read(partition, begin)


@runtime_checkable
class ContentAddressedSource(Protocol):
    """A source that identifies its partitions by their content instead of their names."""

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Match partitions by content to the `known` names from earlier reads. Return notices for the user."""
        ...

    def count_records(self, partition: str) -> int:
        """Return a partition's current record count. Raises ingest.errors.SourceError if it is corrupt."""
        ...


@runtime_checkable
class RetainingSource(Protocol):
    """A source that deletes old records, except those that a consumer still needs."""

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Keep each partition's records from the offsets `positions` on, until `consumer` calls again.

        Raises ingest.errors.SinkError or OSError.
        """
        ...


@runtime_checkable
class TopicSource(Protocol):
    """A source whose partition names hold a starting offset, which depends on when it was opened."""

    def keep_starts(self, names: Collection[str]) -> None:
        """Use the names of all partitions that an earlier run listed. Any other has been added since."""
        ...


def as_retaining_source(source: Source) -> RetainingSource | None:
    """Return the source if it deletes old records, or else None."""
    return source if isinstance(source, RetainingSource) else None


def match_partitions(source: Source, known: Collection[str]) -> list[str]:
    """Give a source the partition names from earlier runs, if it can match them. Return notices for the user."""
    return source.match_partitions(known) if isinstance(source, ContentAddressedSource) else []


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
    """Return the name of a column of lines, from which row_text() restores the fields at the positions `ids`."""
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


def count_only_mask(columns: pa.RecordBatch) -> Bool | None:
    """Return a mask of the rows that only update statistics, or None if the stream has no such rows."""
    at = columns.schema.get_field_index(COUNTER)
    if at < 0 or not pt.is_string(columns.column(at).type):
        return None
    return np.asarray(pc.is_in(columns.column(at), pa.array([SHOWN, ACTED, LABELED])))


def has_final_labels(columns: pa.RecordBatch) -> bool:
    """Return whether the records may include LABELED ones."""
    at = columns.schema.get_field_index(FINAL_LABEL)
    return at >= 0 and pt.is_string(columns.column(at).type)


def final_label_mask(columns: pa.RecordBatch, label: str) -> Bool:
    """Return a mask of the LABELED records that have the final value of a label."""
    if not has_final_labels(columns):
        return np.zeros(columns.num_rows, np.bool_)
    return np.asarray(pc.is_in(columns[FINAL_LABEL], pa.array([label])))


def counting_mode_mask(columns: pa.RecordBatch, how: str) -> Bool:
    """Return a mask of the rows marked `how` for statistics: NOT (uncounted), SHOWN and so on."""
    equal: Any = pc.equal(columns.column(COUNTER), pa.scalar(how))
    found: Bool = equal.fill_null(False).to_numpy(zero_copy_only=False)
    return found


def count_records(read: Callable[[int], Iterator[EventChunk]], default: int = BEYOND) -> int:
    """Count records by reading from an offset beyond their end. Return `default` if that finds no end."""
    try:
        next(read(BEYOND), None)
    except CutShortError as error:
        return error.records
    return default
