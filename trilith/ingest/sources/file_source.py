"""A source whose partitions are files of one format, identified by their content."""

from __future__ import annotations

import re
import threading
from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.ingest.errors import ChangedFileError, CutShortError, MovedError, SourceError
from trilith.ingest.sources.changes.changed_files import NOT_COMPARED, ChangeCheck
from trilith.ingest.sources.file_access.fingerprint import (
    HEAD_BYTES,
    parse_partition_name,
    read_head,
)
from trilith.ingest.sources.file_access.parts import (
    FilePart,
    PartReader,
    SortingReader,
    count_complete_records,
    in_file_order,
    sorted_file_parts,
    unsorted_file_parts,
)
from trilith.ingest.sources.ordering.shuffled import Shuffler
from trilith.ingest.sources.recognition import KnownPartitions, assign_partition_names
from trilith.ingest.stream.source import Source, count_records

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.sources.changes.changed_files import ComparedColumns
    from trilith.ingest.sources.changes.read_progress import ReadProgress
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.fingerprint import Fingerprint, KnownFile
    from trilith.ingest.sources.file_access.parts import RecordOrder
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.ordering.shuffled import ShuffleRule
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.file_marks import FileMark
    from trilith.ingest.stream.skimming import Skim

# A file that has a schema or header but no records is assumed to be shorter than this.
_MOST_EMPTY_BYTES = 4_096
# The maximum number of attempts to identify the files while another program is renaming or deleting them.
_MOST_SCANS = 50
_DIGITS = re.compile(r"(\d+)")


class FileSource(Source):
    """A source with one partition per file, in natural order (day-2 before day-10). Thread-safe.

    A partition's name combines the file's name and a hash of its first bytes, so a renamed file stays the
    same partition. Empty files, copies and files that appear after the source was opened are skipped.

    If records are sorted or shuffled, a partition is a fixed range of a file's records (ingest.sources.file_access.parts).
    """

    def __init__(
        self,
        files: Sequence[DataFile],
        reader: Reader,
        find_again: Callable[[], Sequence[DataFile]] | None = None,
        shuffle: ShuffleRule | None = None,
        *,
        compared: ComparedColumns = NOT_COMPARED,
    ) -> None:
        """Create the source.

        find_again: Lists the files again to find renamed ones. Without it, they count as gone.
        """
        self._sorting_reader = reader if isinstance(reader, SortingReader) else None
        self.reader: Reader = self._sorting_reader or PartReader(reader)
        self._shuffler = Shuffler(shuffle)
        self._changes = ChangeCheck(self.reader, compared)

        # The files found by the last scan, which may be none.
        self.files = files
        self._find_again = find_again

        # Partition names that must stay valid: those from earlier runs (`_known_names`), and those that this source
        # has given out (`_assigned_names`).
        self._known_names: frozenset[str] = frozenset()
        self._assigned_names: frozenset[str] = frozenset()
        # The offsets and the latest event time that training has reached, as given to resume().
        self._trained_offsets: Mapping[str, int] = {}
        self._until_us = 0
        # The number of each file's first records that have been trained on, by FilePart.file.
        self._trained_records: Mapping[str, int] = {}

        # The files, keyed by the partition name of the whole file (FilePart.file). None until they are identified.
        self._files: Mapping[str, KnownFile] | None = None
        # The partition names, in reading order.
        self._parts: Sequence[str] = ()
        # The record counts of files, by path and fingerprint.
        self._counts: dict[tuple[str, Fingerprint], int] = {}

        # The notices that match_partitions() has yet to return, and all that were ever queued.
        self._notes: list[str] = []
        self._noted: set[str] = set()
        # Held while files are matched to partitions, so that an older scan cannot overwrite a newer one.
        self._names_lock = threading.RLock()

    def partitions(self) -> Sequence[str]:
        with self._names_lock:
            if self._files is None:
                self._assign_partition_names(())
            return list(self._parts)

    def drifting_columns(self) -> Sequence[str]:
        return self._shuffler.drifting_columns(self.partitions(), self._read_in_order)

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        trained: dict[str, int] = {}
        for partition, offset in learned.items():
            part = FilePart.from_name(partition)
            if offset:
                trained[part.file] = max(part.first + offset, trained.get(part.file, 0))
        self._trained_records = trained

        if event_ts_us is None:
            return  # the caller is a worker, whose partition names already say which records to read
        with self._names_lock:
            self._trained_offsets = dict(learned)
            self._until_us = event_ts_us
            self._files = None  # divide the files into partitions again, with these offsets

    def check_files(self, marks: Mapping[str, FileMark], event_ts_us: int) -> None:
        self._changes.adopt(marks, self._trained_records, self._files or {}, event_ts_us)

    def file_marks(self, positions: Mapping[str, int]) -> Mapping[str, FileMark]:
        return self._changes.marks_at(positions)

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Match files by content to the `known` partition names from earlier reads. Return new notices for
        the user.
        """
        with self._names_lock:
            has_new_names = not {*self._known_names, *self._parts}.issuperset(known)
            if self._files is None or has_new_names:
                self._assign_partition_names(known)
            self._known_names |= frozenset(known)
            notes = self._notes
            self._notes = []
            return notes

    def count_records(self, partition: str) -> int:
        """Count a partition's records. This reads the whole file unless its format stores the length."""
        return count_records(
            lambda at: self._read_across_renames(
                partition, 0, lambda file: self.reader.read(file, at)
            )
        )

    def preview(self, partition: str) -> Iterator[EventChunk]:
        def preview(file: DataFile) -> Iterator[EventChunk]:
            head = self.reader.head(file)
            if head is not None:
                yield head

        return self._read_across_renames(partition, 0, preview)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self.skim(partition, begin, None)

    def skim(self, partition: str, begin: int, skim: Skim | None) -> Iterator[EventChunk]:
        """Yield chunks from record `begin`. Raises SourceError if the records before it have changed."""
        try:
            is_unshuffled = in_file_order(partition) == partition
            if is_unshuffled:
                yield from self._read_in_order(partition, begin, skim)
            else:
                # The shuffler does not open the file of a finished partition.
                self._call_with_file(partition, lambda file: self._check_file(file, begin))
                yield from self._shuffler.read(
                    partition, begin, partial(self._read_unshuffled, partition)
                )
        except CutShortError:
            if not self._is_rotated_copy(partition):
                raise

    def _read_in_order(
        self, partition: str, begin: int, skim: Skim | None = None
    ) -> Iterator[EventChunk]:
        return self._read_across_renames(
            partition, begin, lambda file: self._read_checked(replace(file, skim=skim), begin)
        )

    def _read_checked(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        progress = self._check_file(file, begin)
        if progress is None:
            return self.reader.read(file, begin)
        return progress.read(self.reader, file, begin)

    def _check_file(self, file: DataFile, begin: int) -> ReadProgress | None:
        """Check a file as ChangeCheck.open() does, but accept the shorter copy of a rotated log."""
        try:
            return self._changes.open(file, begin, self._files or {})
        except ChangedFileError as error:
            if error.is_shorter and self._is_rotated_copy(file.partition):
                return None
            raise

    def _is_rotated_copy(self, partition: str) -> bool:
        """Return whether a partition has moved to another file, while a file with its first name exists.

        A log that is copied and then truncated may get records in between, which are read but are not in the copy.
        """
        name = FilePart.from_name(partition).file
        first_name, _ = parse_partition_name(name)
        file = (self._files or {}).get(name)
        has_moved = file is not None and file.partition != first_name
        return has_moved and any(other.partition == first_name for other in self.files)

    def _read_unshuffled(self, partition: str) -> Iterator[EventChunk]:
        """Read the records of a shuffled partition in their order before the shuffle."""
        order = FilePart.from_name(partition).order
        if self._sorting_reader is not None and order and not order.time:
            problem = "an earlier run began to shuffle this file; finish it without source.order_by"
            raise SourceError(partition, 0, problem)
        return self._read_in_order(in_file_order(partition), 0)

    def _read_across_renames(
        self, partition: str, begin: int, read: Callable[[DataFile], Iterator[EventChunk]]
    ) -> Iterator[EventChunk]:
        """Read a partition, finding its file again if it was renamed."""
        try:
            yield from read(self._resolve_file(partition, begin))
        except MovedError:
            self._rescan()
            yield from read(self._resolve_file(partition, begin))

    def _call_with_file[Response](
        self, partition: str, function: Callable[[DataFile], Response]
    ) -> Response:
        try:
            return function(self._resolve_file(partition, 0))
        except MovedError:
            self._rescan()
            return function(self._resolve_file(partition, 0))

    def _resolve_file(self, partition: str, begin: int) -> KnownFile:
        """Return a partition's file, identifying the files again if it is unknown. `begin` is only for the error."""
        name = FilePart.from_name(partition).file
        file = (self._files or {}).get(name)
        if file is None:
            with self._names_lock:
                self._assign_partition_names([partition])
                file = (self._files or {}).get(name)
        if file is None:
            raise SourceError(partition, begin, "the file is gone; its unread records are lost")
        return replace(
            file, partition=partition, trained_records=self._trained_records.get(name, 0)
        )

    def _assign_partition_names(self, known: Collection[str]) -> None:
        """Identify the files and divide them into partitions, keeping the `known` names valid."""
        if not {*self._known_names, *self._parts, *self._assigned_names}.issuperset(known):
            # `known` has names that this source has not seen, as from a checkpoint. Drop the names assigned so far.
            self._assigned_names = frozenset()
        self._known_names |= frozenset(known)

        # Match the files to the names of whole files.
        in_use = {FilePart.from_name(name).file for name in self._known_names}
        named, notes = self._identify_files(in_use | self._assigned_names)
        self._assigned_names |= named.keys()
        self._files = dict(sorted(named.items(), key=lambda entry: natural_key(entry[0])))
        self._notes += [note for note in notes if note not in self._noted]
        self._noted.update(notes)

        # Divide each file into parts, which continue after the parts that earlier runs used.
        known_parts: dict[str, list[FilePart]] = defaultdict(list)
        for part in map(FilePart.from_name, self._known_names):
            known_parts[part.file].append(part)
        unread = [name for name in self._files if not known_parts[name]]
        order = self._shuffler.choose_order(unread, self._known_names, self._read_in_order)
        self._parts = [
            part.name
            for name in self._files
            for part in self._file_parts(name, known_parts[name], order)
        ]

    def _file_parts(
        self, name: str, known: Sequence[FilePart], order: RecordOrder | None
    ) -> Sequence[FilePart]:
        """Return a file's partitions. New ones are shuffled in `order`, if it is given."""
        sorting_reader = self._sorting_reader
        if sorting_reader is None and order is None:
            return unsorted_file_parts(name, known, self._trained_offsets)

        def trained_in_file_order(part: FilePart, records: int) -> bool:
            return sorting_reader is not None and self._call_with_file(
                part.name,
                lambda file: sorting_reader.was_trained_unsorted(file, records, self._until_us),
            )

        try:
            parts = sorted_file_parts(
                name,
                known,
                self._trained_offsets,
                partial(self._count_records, name),
                trained_in_file_order,
            )
        except SourceError:
            # The error recurs and is reported when the file is read.
            return unsorted_file_parts(name, known, self._trained_offsets)
        return [
            part if order is None or part in known else self._shuffler.name_part(part, order)
            for part in parts
        ]

    def _count_records(self, name: str) -> int:
        """Count a file's records once and cache the count. Records appended later are left for the next run."""
        file = self._resolve_file(name, 0)
        cache_key = (file.path, file.fingerprint)
        if cache_key not in self._counts:
            sorting_reader = self._sorting_reader
            count = (
                sorting_reader.count_records
                if sorting_reader
                else partial(count_complete_records, self.reader)
            )
            self._counts[cache_key] = self._call_with_file(name, count)
        return self._counts[cache_key]

    def _rescan(self) -> None:
        """List the files again to locate renamed ones. New files are ignored until the next run."""
        with self._names_lock:
            before = self._files or {}
            self.files = self._list_files()
            named, _ = self._identify_files([*before])
            self._files = {name: named.get(name, file) for name, file in before.items()}

    def _list_files(self) -> Sequence[DataFile]:
        if self._find_again is None:
            return [file for file in self.files if file.filesystem.isfile(file.path)]
        try:
            return self._find_again()
        except SourceError:  # no file is left
            return ()

    def _identify_files(self, known: Collection[str]) -> tuple[Mapping[str, KnownFile], list[str]]:
        """Return the files that hold records, by partition name, and notices for the user."""
        partitions = KnownPartitions(known)
        for _ in range(_MOST_SCANS):
            heads = []
            notes = []
            try:
                for file in self.files:
                    head = read_head(file)
                    if _may_be_empty(head):
                        if self._is_empty(file):
                            if not _is_complete_parquet(head):
                                notes.append(f"{file} holds no records and is skipped")
                            continue
                        # The file may have been growing, so `head` may end inside the first record. That is too little
                        # to identify the file, so read it again.
                        head = _reread_head(file, head)
                    heads.append(partitions.match_head(file, head))
                named, naming_notes = assign_partition_names(heads, partitions)
            except MovedError:
                self.files = self._list_files()
                continue
            return named, notes + naming_notes

        note = "files are being renamed or deleted faster than they can be identified; restart the job later"
        return {name: file for name, file in (self._files or {}).items() if name in known}, [note]

    def _is_empty(self, file: DataFile) -> bool:
        """Return whether a file has no records yet. Such a file is skipped, as a header alone cannot identify it."""
        try:
            return self.reader.head(file) is None
        except MovedError:
            raise
        except SourceError:
            return False  # the error is reported when the file is read


def _may_be_empty(head: bytes) -> bool:
    """Return whether a file's first bytes are so few that the file may contain no records."""
    if len(head.rstrip(b" ")) < _MOST_EMPTY_BYTES:
        return True

    # A longer file may consist of one wide header line.
    is_whole_file = len(head) < HEAD_BYTES
    return is_whole_file and head.count(b"\n") < 2


def _is_complete_parquet(head: bytes) -> bool:
    """Return whether a small file ends with a Parquet footer. Some writers create such files only to store a schema."""
    return head.rstrip(b" ").endswith(b"PAR1")


def _reread_head(file: DataFile, before: bytes) -> bytes:
    """Reread a file's first bytes, which may have grown. Raises MovedError if the file was replaced."""
    head = read_head(file)
    if not head.startswith(before):
        raise MovedError(file.partition, 0, f"{file} was replaced or truncated")
    return head


def natural_key(name: str) -> tuple[tuple[int, int | str], ...]:
    """Return a natural sort key, so that day-2 sorts before day-10."""
    parts = _DIGITS.split(name)
    # The tags 0 and 1 keep a number from being compared with a string.
    return tuple((0, int(part)) if part.isdecimal() else (1, part) for part in parts)
