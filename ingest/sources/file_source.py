"""A source whose partitions are files of one format, each known by its content."""

from __future__ import annotations

import logging
import re
import threading
from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from trilith.ingest.errors import CutShortError, MovedError, SourceError
from trilith.ingest.sources.fingerprint import HEAD_BYTES, head_of
from trilith.ingest.sources.parts import Part, PartReader, SortsFiles, parts_in_order, parts_sorted
from trilith.ingest.sources.recognition import KnownPartitions, name_partitions

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.fingerprint import Fingerprint, KnownFile
    from trilith.ingest.sources.reader import Reader
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

# A file with a schema and no records is shorter. Text has a line for a header, and one for a record.
_MOST_EMPTY_BYTES = 4_096
# How often files are looked at that others rename or delete meanwhile.
_MOST_LOOKS = 50
# No file has as many records.
_BEYOND = 1 << 60
_DIGITS = re.compile(r"(\d+)")
_Answer = TypeVar("_Answer")


class FileSource:
    """A Source over files, each a partition, in natural order of their names (day-2 before day-10).

    A partition is called by the name and the fingerprint that its file had when it was first seen;
    recognise() is told which names are in use. A file without records is no partition, nor is a copy of
    another. Where files are sorted, a partition is a part of one (ingest.sources.parts), up to where it ended at
    first. The files are those that were there at first, wherever they are by now. For any thread.
    """

    def __init__(
        self,
        files: Sequence[DataFile],
        reader: Reader,
        find_again: Callable[[], Sequence[DataFile]] | None = None,
    ) -> None:
        """find_again: the files as they are called now, or a SourceError; None: they keep their names."""
        self._sorts = reader if isinstance(reader, SortsFiles) else None
        self.reader: Reader = self._sorts or PartReader(reader)
        self._all = files
        self._find_again = find_again
        # Names that are in use, and those that were thought of here; whoever was given one of these may yet use it.
        self._known: frozenset[str] = frozenset()
        self._thought_of: frozenset[str] = frozenset()
        self._learned: Mapping[str, int] = {}
        self._until_us = 0
        # The files by the names that they have as a whole.
        self._files: Mapping[str, KnownFile] | None = None
        self._parts: Sequence[str] = ()
        self._counts: dict[tuple[str, Fingerprint], int] = {}
        self._notes: list[str] = []
        self._cut_short: set[str] = set()
        # Held by whoever finds out which file is which partition: a look that began earlier must not end later.
        self._naming = threading.RLock()

    @property
    def files(self) -> Sequence[DataFile]:
        """Those that were there when it last looked; there may be none."""
        return self._all

    def partitions(self) -> Sequence[str]:
        """One partition a file, or several where files are sorted."""
        with self._naming:
            if self._files is None:
                self._name_all(())
            return list(self._parts)

    def go_on(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        if event_ts_us is None:
            return  # the name of a partition tells a worker which records it has
        with self._naming:
            self._learned, self._until_us, self._files = dict(learned), event_ts_us, None

    def recognise(self, known: Collection[str]) -> list[str]:
        """Call files by the names under which their content is known; what is noteworthy, in words.

        known: names of partitions that something was learned from, or that somebody was given to read.
        """
        with self._naming:
            if self._files is None or not {*self._known, *self._parts}.issuperset(known):
                self._name_all(known)
            self._known |= frozenset(known)
            notes, self._notes = self._notes, []
            return notes

    def records(self, partition: str) -> int:
        """Reads the whole file, but for formats that know their length."""
        try:
            next(self._following(partition, 0, lambda file: self.reader.read(file, _BEYOND)), None)
        except CutShortError as error:
            return error.records
        return _BEYOND

    def preview(self, partition: str) -> Iterator[EventChunk]:
        def preview(file: DataFile) -> Iterator[EventChunk]:
            head = self.reader.head(file)
            if head is not None:
                yield head

        return self._following(partition, 0, preview)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """The reader's chunks from ordinal begin; see ingest.stream.events.Source.

        A file with fewer records was cut short after they were read: a warning says so, once.
        """
        try:
            yield from self._following(partition, begin, lambda file: self.reader.read(file, begin))
        except CutShortError as error:
            if partition not in self._cut_short:
                self._cut_short.add(partition)
                logger.warning("%s", error)

    def _following(
        self, partition: str, begin: int, read: Callable[[DataFile], Iterator[EventChunk]]
    ) -> Iterator[EventChunk]:
        """Read a partition, whatever its file is called by now. A file that is open may change its name."""
        try:
            yield from read(self._file(partition, begin))
        except MovedError:
            self._look_again()
            yield from read(self._file(partition, begin))

    def _ask(self, partition: str, question: Callable[[DataFile], _Answer]) -> _Answer:
        """Ask something about the file of a partition, whatever it is called by now."""
        try:
            return question(self._file(partition, 0))
        except MovedError:
            self._look_again()
            return question(self._file(partition, 0))

    def _file(self, partition: str, begin: int) -> KnownFile:
        name = Part.named(partition).file
        file = (self._files or {}).get(name)
        if file is None:
            with self._naming:
                self._name_all([partition])
                file = (self._files or {}).get(name)
        if file is None:
            raise SourceError(
                partition, begin, "the file of this name is gone; what was left of it is lost"
            )
        return replace(file, partition=partition)

    def _name_all(self, known: Collection[str]) -> None:
        if not {*self._known, *self._parts, *self._thought_of}.issuperset(known):
            # A store, say, knows files by other names than were thought of here before it was asked.
            self._thought_of = frozenset()
        self._known |= frozenset(known)
        in_use = {Part.named(one).file for one in self._known}
        named, notes = self._recognised(in_use | self._thought_of)
        self._thought_of |= named.keys()
        self._files = dict(sorted(named.items(), key=lambda entry: natural_key(entry[0])))
        self._notes += notes
        known_parts: dict[str, list[Part]] = defaultdict(list)
        for part in map(Part.named, self._known):
            known_parts[part.file].append(part)
        self._parts = [
            part.name for name in self._files for part in self._parts_of(name, known_parts[name])
        ]

    def _parts_of(self, name: str, known: Sequence[Part]) -> Sequence[Part]:
        """What there is to read of a file."""
        sorts = self._sorts
        if sorts is None:
            return parts_in_order(name, known, self._learned)

        def was_learned_in_place(part: Part, records: int) -> bool:
            return self._ask(
                part.name, lambda file: sorts.was_learned_in_place(file, records, self._until_us)
            )

        try:
            return parts_sorted(
                name, known, self._learned, partial(self._count, name, sorts), was_learned_in_place
            )
        except SourceError:
            # It is met again, and told, when the file is read.
            return parts_in_order(name, known, self._learned)

    def _count(self, name: str, sorts: SortsFiles) -> int:
        """How many records a file held when it was first asked for that: what comes later is for the next run."""
        file = self._file(name, 0)
        seen = (file.path, file.fingerprint)
        if seen not in self._counts:
            self._counts[seen] = self._ask(name, sorts.count)
        return self._counts[seen]

    def _look_again(self) -> None:
        """Find the same partitions under new names; what is new since then is for the next run."""
        with self._naming:
            before, self._all = self._files or {}, self._listed()
            named, _ = self._recognised([*before])
            self._files = {name: named.get(name, file) for name, file in before.items()}

    def _listed(self) -> Sequence[DataFile]:
        """The files that there are now."""
        if self._find_again is None:
            return [file for file in self._all if file.filesystem.isfile(file.path)]
        try:
            return self._find_again()
        except SourceError:  # there is none left
            return ()

    def _recognised(self, known: Collection[str]) -> tuple[Mapping[str, KnownFile], list[str]]:
        """The files by the names of their partitions, and what is noteworthy."""
        partitions = KnownPartitions(known)
        for _ in range(_MOST_LOOKS):
            looks, notes = [], []
            try:
                for file in self._all:
                    head = head_of(file)
                    if _may_be_empty(head):
                        if self._is_empty(file):
                            notes.append(f"{file} holds no records, and is passed over")
                            continue
                        # Half of its first record may have been all there was: many files begin so.
                        head = _longer_head(file, head)
                    looks.append(partitions.look(file, head))
                named, more = name_partitions(looks, partitions)
            except MovedError:
                self._all = self._listed()
                continue
            return named, notes + more
        note = "files are renamed or deleted faster than they can be told apart; start again later"
        return {name: file for name, file in (self._files or {}).items() if name in known}, [note]

    def _is_empty(self, file: DataFile) -> bool:
        """Whether it has no records yet. By a header alone it could not be told from others."""
        try:
            return self.reader.head(file) is None
        except MovedError:
            raise
        except SourceError:
            return False  # it is met again, and told, when the file is read


def _may_be_empty(head: bytes) -> bool:
    """Whether it takes a reader to tell. Heads of formats that are written once are filled up with spaces."""
    return len(head.rstrip(b" ")) < _MOST_EMPTY_BYTES or (
        len(head) < HEAD_BYTES and head.count(b"\n") < 2
    )


def _longer_head(file: DataFile, before: bytes) -> bytes:
    """The head as it is by now. Raises MovedError if it is that of another file."""
    head = head_of(file)
    if not head.startswith(before):
        raise MovedError(file.partition, 0, f"{file} was replaced or cut short")
    return head


def natural_key(name: str) -> tuple[tuple[int, int | str], ...]:
    """By which names sort as people count: day-2 before day-10."""
    parts = _DIGITS.split(name)
    return tuple((0, int(part)) if part.isdecimal() else (1, part) for part in parts)
