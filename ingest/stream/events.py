"""Events as a source yields them: raw columns with the offset of every row."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.arrow import where
from trilith.model.values import python_value
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.errors import SourceError


# How many records are looked at to see when a partition begins.
PREVIEWED_RECORDS = 16
# How many records a source puts into a chunk unless told otherwise.
DEFAULT_CHUNK_ROWS = 8_192
# How many characters of a row are shown in the dead-letter file.
_MAX_RECORD_CHARS = 1_000


# How a record counts for the statistics of its ids, which are known sooner than an example is due: NOT as one that is learned from;
# SHOWN and ACTED as one that only says so.
TALLY = "tally"
NOT, SHOWN, ACTED = "not", "shown", "acted"
# Offsets without a record are passed over in chunks of at most so many.
_LOST_AT_ONCE = 65_536
_NO_COLUMNS = pa.RecordBatch.from_pydict({"nothing": pa.nulls(0)})
# The event time of a record whose own cannot be true; see ingest.stream.event_times.
NO_TIME = int(np.iinfo(np.int64).min)


def replaced(event_ts_us: I64) -> I64:
    """Return event times with the replacement for each one that is not believed, or NO_TIME if it has none.

    A negative time other than NO_TIME is the bitwise complement of its replacement.
    """
    return np.where((event_ts_us < 0) & (event_ts_us != NO_TIME), ~event_ts_us, event_ts_us)


@dataclass(frozen=True, slots=True)
class Rejected:
    """A record that cannot be used for training: its place in the stream, the reason, its text.

    reason: one of few texts, so that they can be counted. value: what of the record is to blame, where
    that is known.
    """

    partition: str
    offset: int
    reason: str
    record: str
    value: str | None = None


@dataclass(frozen=True, slots=True)
class EventChunk:
    """Consecutive records of one partition, parsed into columns; the caller owns it.

    Every record of span is a row, or rejected, or skipped. offsets: int64[n], the offset of each
    row of columns, strictly increasing. rejected: records that cannot be used, by ascending offset.
    skipped: how many records were dropped on purpose (worker.stream.skip_ranges). is_silent: of a quiet chunk, that whoever
    keeps the partition did not answer: it may hold more. written_us: int64[n], when each row was appended, by the clock of
    whoever keeps the partition; None: nobody asked for it, or it is not known.
    """

    span: Span
    offsets: I64
    columns: pa.RecordBatch
    rejected: Sequence[Rejected] = ()
    skipped: int = 0
    is_silent: bool = False
    written_us: I64 | None = None

    @property
    def is_quiet(self) -> bool:
        """Whether it only says that a live partition holds no more at present; see LiveSource."""
        return self.span.begin == self.span.end

    def renamed(self, partition: str) -> EventChunk:
        """The same records of a partition that is called otherwise."""
        return replace(
            self,
            span=replace(self.span, partition=partition),
            rejected=[replace(one, partition=partition) for one in self.rejected],
        )


def quiet_chunk(partition: str, end: int, *, is_silent: bool = False) -> EventChunk:
    """What a live source yields where a partition has been read to its present end, or does not answer."""
    span = Span(partition, end, end)
    return EventChunk(span, np.empty(0, np.int64), _NO_COLUMNS, is_silent=is_silent)


def lost_chunks(
    partition: str, begin: int, end: int, columns: Sequence[str] = ()
) -> Iterator[EventChunk]:
    """Chunks without rows over offsets that hold no record any more, or never did."""
    nothing = (
        pa.RecordBatch.from_pydict({name: pa.nulls(0) for name in columns})
        if columns
        else _NO_COLUMNS
    )
    for at in range(begin, end, _LOST_AT_ONCE):
        span = Span(partition, at, min(at + _LOST_AT_ONCE, end))
        yield EventChunk(span, np.empty(0, np.int64), nothing, skipped=span.end - span.begin)


def close_stream(items: object) -> None:
    """Close a generator that may be left before its end; whatever else gives items has nothing to close."""
    close = getattr(items, "close", None)
    if close is not None:
        close()


class Source(Protocol):
    """A replayable stream: an offset of a partition always names the same record."""

    def partitions(self) -> Sequence[str]:
        """The names of the partitions, in a fixed order."""
        ...

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Chunks from offset begin to the end of the partition, in order, without gaps.

        Raises ingest.errors.SourceError if the partition cannot be read, or not to its end; chunks
        that were yielded before stay valid.
        """
        ...


@runtime_checkable
class LiveSource(Source, Protocol):
    """A source to which records are still added.

    Where `is_live`, partitions may be added, and read() does not end: once it has yielded all that a
    partition holds at present, it yields a quiet chunk at once (quiet_chunk), and goes on when it is
    asked again. So history is read as a finished source would yield it. Where nobody answers for a while, that chunk is
    silent: others need not wait, but nothing may be concluded from it.
    """

    @property
    def is_live(self) -> bool:
        """Whether anybody may still add records."""
        ...

    def wait(self, timeout_s: float) -> None:
        """Return as soon as there may be more to read in any partition, or after timeout_s."""
        ...


def live(source: Source) -> LiveSource | None:
    """The source if records are still added to it, else None."""
    return source if isinstance(source, LiveSource) and source.is_live else None


@runtime_checkable
class Interruptible(Protocol):
    """A live source that has nothing new while it cannot be read, and goes on by itself."""

    def why_unread(self) -> str | None:
        """Why there may be records that cannot be read for now; None: it can be read. Never waits."""
        ...


def why_unread(source: Source) -> str | None:
    return source.why_unread() if isinstance(source, Interruptible) else None


class Unread:
    """Why records of a source cannot be read for now, as far as those know who read it in this process; None: all can be.

    For any thread. A partition that broke off is not read on until begin().
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._broken: dict[str, str] = {}

    def begin(self) -> None:
        """All partitions are tried again."""
        self._broken = {}

    def note(self, error: SourceError) -> None:
        """A partition could not be read on; the others are."""
        self._broken = {**self._broken, error.partition: str(error)}

    def __call__(self) -> str | None:
        """Why there may be records that are not read."""
        return why_unread(self._source) or "; ".join(self._broken.values()) or None


@runtime_checkable
class Previewed(Protocol):
    """A source that shows how partitions begin without reading them."""

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """The first PREVIEWED_RECORDS of a partition, or more, as cheaply as can be.

        Raises ingest.errors.SourceError if it cannot be read.
        """
        ...


def preview(source: Source, partition: str) -> Iterator[EventChunk]:
    """The first records of a partition; see Previewed.preview."""
    if isinstance(source, Previewed):
        return source.preview(partition)
    return source.read(partition, 0)


@runtime_checkable
class KnownByContent(Protocol):
    """A source whose partitions are known by what they hold."""

    def recognise(self, known: Collection[str]) -> list[str]:
        """Call partitions by the names under which they are known; what is noteworthy, in words.

        known: names that something was learned from, or that somebody was given to read.
        """
        ...

    def records(self, partition: str) -> int:
        """How many records a partition has now. Raises ingest.errors.SourceError if it is damaged."""
        ...


@runtime_checkable
class Retained(Protocol):
    """A source that deletes old records, but none that somebody still needs."""

    def keep(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Keep records from these positions on, by partition, until this consumer says otherwise.

        Raises ingest.errors.SinkError, OSError.
        """
        ...


def retained(source: Source) -> Retained | None:
    """The source if it deletes old records, else None."""
    return source if isinstance(source, Retained) else None


def recognise(source: Source, known: Collection[str]) -> list[str]:
    """Have a source keep to the known names, if its partitions could get others."""
    return source.recognise(known) if isinstance(source, KnownByContent) else []


def reject_rows(
    chunk: EventChunk, reasons: Mapping[int, str], values: Mapping[int, str] | None = None
) -> EventChunk:
    """The chunk with some rows turned into rejected records.

    reasons: why, by row number; values: Rejected.value likewise. The text of such a record is its row as
    JSON, cut to 1,000 characters.
    """
    if not reasons:
        return chunk
    rows = sorted(reasons)
    rejected = [
        Rejected(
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
        where(chunk.columns, good),
        sorted([*chunk.rejected, *rejected], key=lambda r: r.offset),
        chunk.skipped,
    )


def row_text(columns: pa.RecordBatch, row: int) -> str:
    """A row as JSON, cut to 1,000 characters. Never raises."""
    named = zip(columns.schema.names, columns.columns, strict=True)
    record = {name: python_value(column[row]) for name, column in named}
    return json.dumps(record, default=str)[:_MAX_RECORD_CHARS]


def only_counted(columns: pa.RecordBatch) -> Bool | None:
    """Mark the rows that only update statistics and are not trained on. Return None if the stream has no such marks."""
    at = columns.schema.get_field_index(TALLY)
    if at < 0 or not pt.is_string(columns.column(at).type):
        return None
    return counted_as(columns, SHOWN) | counted_as(columns, ACTED)


def counted_as(columns: pa.RecordBatch, how: str) -> Bool:
    """Mark the rows whose counting mode is `how`."""
    equal: Any = pc.equal(columns.column(TALLY), pa.scalar(how))
    found: Bool = equal.fill_null(False).to_numpy(zero_copy_only=False)
    return found
