"""Partitions that cover a range of a file's records.

An unsorted file is one partition, however much it grows. Sorting a grown file would change its offsets, so
each run sorts only the new records, as a separate partition. For example, "orders.csv@0123456789ab~0-1000" is
the first 1,000 records, and "…~1000-1200" is the records that were appended before the next run. A shuffled
part's name also has the settings of its shuffle, so that every later run reads the records in the same order.

A part is closed (bounded) if it has an end, and otherwise open. Offsets count from the part's first record, so
offset 5 of "…~1000-1200" is record 1,005 of the file, before any sorting.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, Self, runtime_checkable

from trilith.ingest.errors import CutShortError
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.stream.source import count_records
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.stream.events import EventChunk

# FILE[~shuffled-SEED-RUN-MIXES-SLATE[-TIME]]~FIRST-[END], in which the column names are hexadecimal.
_NAME = re.compile(
    r"(?P<file>.*?)(~shuffled-(?P<seed>[0-9]+)-(?P<run>[0-9]+)-(?P<mixes>[01])-(?P<slate>([0-9a-f]{2})*)"
    r"(-(?P<time>([0-9a-f]{2})+))?)?~(?P<first>[0-9]+)-(?P<end>[0-9]*)",
    re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class RecordOrder:
    """A random order of a file's records (ingest.sources.ordering.shuffled).

    run: The number of consecutive records that the shuffle keeps together.
    slate: The name of a column. The shuffle keeps records with equal values in it together.
    time: The name of a column. The shuffle moves records only within a run of equal values in it.
    mixes_files: Whether to interleave the source's files, because a column's values differ greatly between them.
    """

    seed: int
    run: int = 1
    mixes_files: bool = False
    slate: str | None = None
    time: str | None = None

    def __str__(self) -> str:
        slate = (self.slate or "").encode().hex()
        time = f"-{self.time.encode().hex()}" if self.time else ""
        return f"~shuffled-{self.seed}-{self.run}-{self.mixes_files:d}-{slate}{time}"


@dataclass(frozen=True, slots=True)
class FilePart:
    """The records [first, end) of a file. If `end` is None, records appended later are included.

    file: The partition name of the whole file.
    """

    file: str
    first: int = 0
    end: int | None = None
    order: RecordOrder | None = None

    @classmethod
    def from_name(cls, partition: str) -> Self:
        match = _NAME.fullmatch(partition)
        if match is None:
            return cls(partition)

        end = int(match["end"]) if match["end"] else None
        order = None
        if match["seed"]:
            order = RecordOrder(
                seed=int(match["seed"]),
                run=int(match["run"]),
                mixes_files=match["mixes"] == "1",
                slate=_decode_column_name(match["slate"]),
                time=_decode_column_name(match["time"]),
            )
        return cls(match["file"], int(match["first"]), end, order)

    @property
    def is_whole_file(self) -> bool:
        """Whether this record range covers the whole file, however long the file grows."""
        return self.first == 0 and self.end is None

    def records_read(self, offset: int) -> int:
        """Return how many first records of the file are read to reach an offset. A closed part is read whole."""
        return self.first + offset if self.end is None else self.end

    @property
    def name(self) -> str:
        if self.is_whole_file:
            return self.file
        end = "" if self.end is None else self.end
        return f"{self.file}{self.order or ''}~{self.first}-{end}"


def _decode_column_name(hexadecimal: str | None) -> str | None:
    return bytes.fromhex(hexadecimal).decode(errors="replace") if hexadecimal else None


def in_file_order(partition: str) -> str:
    """Return the name of the unshuffled partition with the same records.

    Reading a sample from that partition is cheaper than from the shuffled one.
    """
    part = FilePart.from_name(partition)
    return partition if part.order is None else replace(part, order=None).name


def count_complete_records(reader: Reader, file: DataFile) -> int:
    """Return a file's record count, without a last record that is still incomplete. Raises SourceError."""
    # Read the last record again, because the reader yields it only if it is complete.
    end = max(0, count_records(lambda offset: reader.read(file, offset), default=0) - 1)
    for chunk in reader.read(file, end):
        end = chunk.span.end
    return end


@runtime_checkable
class SortingReader(Reader, Protocol):
    """A reader that sorts a file's records. Its offsets stay valid only while the set of records is fixed."""

    def count_records(self, file: DataFile) -> int:
        """Return a file's current record count. Raises ingest.errors.SourceError if it is corrupt."""
        ...

    def was_trained_unsorted(self, file: DataFile, records: int, until_us: int) -> bool:
        """Return whether an earlier run trained on the first `records` records without sorting them.

        `until_us` is the latest event time that was trained on.
        """
        ...


def unsorted_file_parts(
    file: str, known: Iterable[FilePart], learned: Mapping[str, int]
) -> Sequence[FilePart]:
    """Return the record ranges to read from an unsorted file: unfinished ones, then the rest of the file."""
    closed, open_part = _split_bounded_and_open(known)
    if open_part is None:
        open_part = FilePart(file, max((part.end or 0 for part in closed), default=0))
    return [*_unfinished_parts(closed, learned), open_part]


def sorted_file_parts(
    file: str,
    known: Iterable[FilePart],
    learned: Mapping[str, int],
    count: Callable[[], int],
    was_learned_in_place: Callable[[FilePart, int], bool],
) -> Sequence[FilePart]:
    """Return the record ranges to read from a file that is being sorted: unfinished ones, then new records.

    `known` lists the ranges that earlier runs used, and `learned` the offset that training reached in each.

    count: Returns the file's current number of records.
    was_learned_in_place: Returns whether the first n records of an open part were trained on in file order.
    """
    closed, open_part = _split_bounded_and_open(known)
    # The first record that no closed part covers, at which a new part would begin.
    new_first = max((part.end or 0 for part in closed), default=0)
    unfinished = _unfinished_parts(closed, learned)

    # An earlier run left an open part. If it trained on some of that part in file order, only the records after its
    # offset are sorted, as a new part. Otherwise the open part stays as it is.
    if open_part is not None:
        trained = learned.get(open_part.name, 0)
        if not trained or not was_learned_in_place(open_part, trained):
            return [*unfinished, open_part]
        new_first = open_part.first + trained

    n_records = count()
    # Add a part for new records. Add it even if it is empty, if it is the first or must supersede the open part.
    if n_records > new_first or not closed or open_part is not None:
        return [*unfinished, FilePart(file, new_first, max(n_records, new_first))]
    return unfinished or closed[-1:]  # a finished file still has one partition


def _split_bounded_and_open(known: Iterable[FilePart]) -> tuple[list[FilePart], FilePart | None]:
    """Return the bounded parts in order, and the open-ended part unless a bounded one has superseded it."""
    parts = sorted(known, key=lambda part: part.first)
    closed = [part for part in parts if part.end is not None]
    open_part = next((part for part in reversed(parts) if part.end is None), None)
    # A closed part supersedes the open one by starting within it.
    if open_part is not None and any(part.first >= open_part.first for part in closed):
        open_part = None
    return closed, open_part


def _unfinished_parts(closed: Iterable[FilePart], learned: Mapping[str, int]) -> list[FilePart]:
    return [part for part in closed if learned.get(part.name, 0) < (part.end or 0) - part.first]


class PartReader:
    """A file reader that reads only the record range given in a partition's name, such as "~0-1000"."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader

    def columns(self, file: DataFile) -> Sequence[str]:
        return self._reader.columns(file)

    def head(self, file: DataFile) -> EventChunk | None:
        if FilePart.from_name(file.partition).is_whole_file:
            return self._reader.head(file)
        return next(self.read(file, 0), None)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        part = FilePart.from_name(file.partition)
        if part.is_whole_file:
            return self._reader.read(file, begin)
        return self._read_part(file, part, begin)

    def _read_part(self, file: DataFile, part: FilePart, begin: int) -> Iterator[EventChunk]:
        size = None if part.end is None else part.end - part.first
        if size is not None and begin >= size:
            if begin > size:
                raise CutShortError(file.partition, begin, str(file), size)
            return

        try:
            for chunk in self._reader.read(file, part.first + begin):
                shifted = _shift_offsets(chunk, part.first)
                if size is not None and shifted.span.end >= size:
                    yield shifted.slice_offsets(shifted.span.begin, size)
                    return
                yield shifted
        except CutShortError as error:
            n_read = max(0, error.records - part.first)
            raise CutShortError(file.partition, begin, str(file), n_read) from error


def _shift_offsets(chunk: EventChunk, first: int) -> EventChunk:
    span = chunk.span
    return replace(
        chunk,
        span=Span(span.partition, span.begin - first, span.end - first),
        offsets=chunk.offsets - first,
        rejected=[replace(record, offset=record.offset - first) for record in chunk.rejected],
    )
