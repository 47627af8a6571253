"""Parts of files: partitions that are some of a file's records.

A file that is read in its own order is one partition, however it grows. One that is sorted is cut where it ends when it
is looked at: "orders.csv@0123456789ab~0-1000" are its first thousand records, sorted by themselves, and
"orders.csv@0123456789ab~1000-1200" those that had been appended by the next run. So a position names a record for good.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, Self, runtime_checkable

from trilith.ingest.errors import CutShortError
from trilith.ingest.sources.reader import Reader
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.stream.events import EventChunk, Source

_NAME = re.compile(r"(?P<file>.*)~(?P<first>[0-9]+)-(?P<end>[0-9]*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Part:
    """Records [first, end) of a file, by their places in it; end None: all from `first` on, also what is appended later.

    file: the name of the partition that the whole file would be.
    """

    file: str
    first: int = 0
    end: int | None = None

    @classmethod
    def named(cls, partition: str) -> Self:
        found = _NAME.fullmatch(partition)
        if found is None:
            return cls(partition)
        return cls(found["file"], int(found["first"]), int(found["end"]) if found["end"] else None)

    @property
    def is_whole(self) -> bool:
        """Whether it is the file, however long it gets."""
        return self.first == 0 and self.end is None

    @property
    def name(self) -> str:
        end = "" if self.end is None else self.end
        return self.file if self.is_whole else f"{self.file}~{self.first}-{end}"


@runtime_checkable
class SortsFiles(Reader, Protocol):
    """A reader whose offsets hold for the records that there are: it reads a file part by part."""

    def count(self, file: DataFile) -> int:
        """How many records a whole file holds now. Raises ingest.errors.SourceError if it is damaged."""
        ...

    def was_learned_in_place(self, file: DataFile, records: int, until_us: int) -> bool:
        """Whether somebody who has learned so many records of a partition without an end has learned those that come
        first in it, not those that come first when all are sorted. until_us: the largest event time they learned.
        """
        ...


@runtime_checkable
class GoesOn(Protocol):
    """A source whose partitions depend on what was learned of them."""

    def go_on(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        """Take up what a store holds, before anybody asks for partitions.

        learned: by partition, up to where nothing is left to learn of it in any pass. event_ts_us: the largest event
        time that was learned from; None if a worker calls, which reads the partitions that it was assigned.
        """
        ...


def go_on(source: Source, learned: Mapping[str, int], event_ts_us: int | None) -> None:
    if isinstance(source, GoesOn):
        source.go_on(learned, event_ts_us)


def parts_in_order(file: str, known: Iterable[Part], learned: Mapping[str, int]) -> Sequence[Part]:
    """The partitions of a file that is read in its own order; see parts_sorted()."""
    closed, last = _closed(known)
    if last is None:
        last = Part(file, max((part.end or 0 for part in closed), default=0))
    return [*_left(closed, learned), last]


def parts_sorted(
    file: str,
    known: Iterable[Part],
    learned: Mapping[str, int],
    count: Callable[[], int],
    was_learned_in_place: Callable[[Part, int], bool],
) -> Sequence[Part]:
    """The partitions of a file that is sorted: those that are known and not done with, and what has come since.

    known: those that are in use. learned: up to where nothing is left of each; some may be lacking. A
    part without an end was read in the order of the file, or by a version that sorted all there was.
    """
    closed, last = _closed(known)
    end = max((part.end or 0 for part in closed), default=0)
    if last is not None:
        done = learned.get(last.name, 0)
        if not done or not was_learned_in_place(last, done):
            return [*_left(closed, learned), last]
        end = last.first + done
    there = count()
    if there > end or not closed or last is not None:
        return [*_left(closed, learned), Part(file, end, max(there, end))]
    return _left(closed, learned) or closed[-1:]


def _closed(known: Iterable[Part]) -> tuple[list[Part], Part | None]:
    """Those with an end, and the one without that is still one: others have gone on behind where it was left."""
    parts = sorted(known, key=lambda part: part.first)
    closed = [part for part in parts if part.end is not None]
    last = next((part for part in reversed(parts) if part.end is None), None)
    if last is not None and any(part.first >= last.first for part in closed):
        last = None
    return closed, last


def _left(closed: Iterable[Part], learned: Mapping[str, int]) -> list[Part]:
    """Those of which there is something left to learn, as far as is known."""
    return [part for part in closed if learned.get(part.name, 0) < (part.end or 0) - part.first]


class PartReader:
    """Another reader's records; of a partition that is a part of its file, those of the part."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader

    def columns(self, file: DataFile) -> Sequence[str]:
        return self._reader.columns(file)

    def head(self, file: DataFile) -> EventChunk | None:
        if Part.named(file.partition).is_whole:
            return self._reader.head(file)
        return next(self.read(file, 0), None)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Chunks from record `begin` of the partition on; see ingest.sources.reader.Reader."""
        part = Part.named(file.partition)
        return self._reader.read(file, begin) if part.is_whole else self._read(file, part, begin)

    def _read(self, file: DataFile, part: Part, begin: int) -> Iterator[EventChunk]:
        size = None if part.end is None else part.end - part.first
        if size is not None and begin >= size:
            if begin > size:
                raise CutShortError(file.partition, begin, str(file), size)
            return
        try:
            for chunk in self._reader.read(file, part.first + begin):
                found = _moved(chunk, part.first)
                if size is not None and found.span.end >= size:
                    yield _up_to(found, size)
                    return
                yield found
        except CutShortError as error:
            there = max(0, error.records - part.first)
            raise CutShortError(file.partition, begin, str(file), there) from error


def _moved(chunk: EventChunk, first: int) -> EventChunk:
    """The same records, counted from `first` on."""
    span = chunk.span
    return replace(
        chunk,
        span=Span(span.partition, span.begin - first, span.end - first),
        offsets=chunk.offsets - first,
        rejected=[replace(one, offset=one.offset - first) for one in chunk.rejected],
    )


def _up_to(chunk: EventChunk, end: int) -> EventChunk:
    """The records before offset `end`."""
    if chunk.span.end == end:
        return chunk
    rows = int((chunk.offsets < end).sum())
    return replace(
        chunk,
        span=replace(chunk.span, end=end),
        offsets=chunk.offsets[:rows],
        columns=chunk.columns.slice(0, rows),
        rejected=[one for one in chunk.rejected if one.offset < end],
    )
