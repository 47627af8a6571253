"""The Source base class, and functions that work on any source."""

# The default methods of Source ignore their arguments, and some do nothing.
# ruff: noqa: ARG002, B027

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from trilith.base.formatting import summarize_reasons
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.stream.closing import close_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.file_marks import FileMark
    from trilith.ingest.stream.skimming import Skim
    from trilith.ps.store.removals.board import EventLogBoard

# More records than any partition has.
BEYOND = 1 << 60
# The number of records that are previewed to find a partition's start time.
PREVIEWED_RECORDS = 16


def read_with_context(
    read: Callable[[int], Iterator[EventChunk]], begin: int, context: int
) -> Iterator[EventChunk]:
    """Yield a partition's chunks from `context` records before `begin`, or fewer if retention deleted them.

    Deleted records before `begin` are skipped without an error.
    """
    offset = max(0, begin - context)
    while True:
        chunks = read(offset)
        try:
            for chunk in chunks:
                offset = chunk.span.end
                yield chunk
        except SourceError as error:
            if offset >= begin or not error.is_deleted:
                raise
            # The oldest remaining offset is unknown, so retry with an eighth of the context.
            offset = begin - (begin - offset) // 8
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
    offsets_per_record: How many offsets each record or message of the underlying stream takes.
    """

    is_live = False
    may_grow = False
    has_retention = False
    needs_saved_names = False
    offsets_per_record = 1

    @abstractmethod
    def partitions(self) -> Sequence[str]:
        """Return the partition names, in a fixed order."""

    @abstractmethod
    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Yield chunks from the offset `begin` to the end of the partition, in order and without gaps.

        At the end, a live source yields an empty chunk (idle_marker_chunk), and polls again when it is resumed.
        If the server does not respond or holds records back, that chunk has `is_silent` set. Other partitions
        need not wait for a silent one, but it may have more records.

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

    def stream_ids(self) -> dict[str, str]:
        """Return the unique ID of each stream whose partitions would keep their names if it were recreated.

        A reader saves these with its offsets, for check_stream_ids(). Raises SourceError.
        """
        return {}

    def check_stream_ids(self, saved: Mapping[str, str], positions: Mapping[str, int]) -> None:
        """Raise SourceError if the offsets `positions` refer to a stream whose ID is no longer the `saved` one."""

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        """Restore the training progress, on which the partitions may depend. Call this before partitions().

        learned: For each partition, the offset that all training passes have reached.
        event_ts_us: The latest event time trained on. Workers pass None and read their assigned partitions.
        """

    def check_files(self, marks: Mapping[str, FileMark], event_ts_us: int) -> None:
        """Check files from now on against the marks of the trained partitions. Call this after resume().

        read() then raises SourceError if a file has changed in the part that was read, or repeats trained records.
        event_ts_us: The latest event time that was trained on.
        """

    def file_marks(self, positions: Mapping[str, int]) -> Mapping[str, FileMark]:
        """Return the marks that cover these offsets, for the files that were read since check_files()."""
        return {}

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Keep each partition's records from the offsets `positions` on, until `consumer` calls again.

        Raises ingest.errors.SinkError or OSError.
        """

    def removal_boards(self) -> Sequence[EventLogBoard]:
        """Return the places where the readers of this source share their removals. Only event logs have one."""
        return ()

    def wait(self, timeout_s: float) -> None:
        """Block until a live source may have new records, or for at most `timeout_s` seconds."""

    def unreadable_reason(self) -> str | None:
        """Return why a source gives no records although it may have some, or None. Does not block."""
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
        self.offsets_per_record = source.offsets_per_record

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

    def stream_ids(self) -> dict[str, str]:
        return self._source.stream_ids()

    def check_stream_ids(self, saved: Mapping[str, str], positions: Mapping[str, int]) -> None:
        self._source.check_stream_ids(saved, self._offsets_in(self._source, positions))

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        for source in (*self._others, self._source):
            source.resume(self._offsets_in(source, learned), event_ts_us)

    def check_files(self, marks: Mapping[str, FileMark], event_ts_us: int) -> None:
        for source in self._checked_sources():
            names = self._outer_names(source, marks)
            source.check_files({name: marks[outer] for name, outer in names.items()}, event_ts_us)

    def file_marks(self, positions: Mapping[str, int]) -> Mapping[str, FileMark]:
        marks: dict[str, FileMark] = {}
        for source in self._checked_sources():
            names = self._outer_names(source, positions)
            inner_marks = source.file_marks(self._offsets_in(source, positions))
            marks |= {names[name]: mark for name, mark in inner_marks.items()}
        return marks

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        self._source.retain_from(consumer, self._offsets_in(self._source, positions))

    def removal_boards(self) -> Sequence[EventLogBoard]:
        return [
            board for source in (self._source, *self._others) for board in source.removal_boards()
        ]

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

    def _checked_sources(self) -> Sequence[Source]:
        """Return the wrapped sources whose files must not change once they are trained on."""
        return (*self._others, self._source)

    def _outer_names(self, source: Source, partitions: Collection[str]) -> dict[str, str]:
        """Return those of the `partitions` that belong to the wrapped `source`, by their names in that source."""
        located = ((*self._locate(partition), partition) for partition in partitions)
        return {name: partition for owner, name, partition in located if owner is source}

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


def count_records(read: Callable[[int], Iterator[EventChunk]], default: int = BEYOND) -> int:
    """Count a partition's records by reading past its end, which raises a CutShortError with the count.

    Return `default` if no such error is raised, as for an endless stream.
    """
    try:
        next(read(BEYOND), None)
    except CutShortError as error:
        return error.records
    return default
