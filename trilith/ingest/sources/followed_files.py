"""A live source that follows appended lines, rotated files and new files.

Partitions are identified by content. A renamed log stays the same partition, a new file under its old name is
a new one, and a log that is copied and then truncated continues in its copy.
"""

from __future__ import annotations

import logging
import math
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.ingest.errors import ChangedFileError, ListingError, MovedError, SourceError
from trilith.ingest.sources.changes.changed_files import NOT_COMPARED
from trilith.ingest.sources.file_access.files import Bookmarks, is_local
from trilith.ingest.sources.file_access.fingerprint import read_head
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.file_access.stamps import read_stamp
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.stream.events import idle_marker_chunk
from trilith.ingest.stream.source import BEYOND, count_records

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ingest.sources.changes.changed_files import ComparedColumns
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.fingerprint import KnownFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.file_access.stamps import FileStamp
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim

logger = logging.getLogger(__name__)

# The interval of polling files for growth, which costs 1 to 2 ms of CPU time per second.
_POLL_S = 0.01
# An object store is listed at most every _LISTED_EVERY_S. If listing is slow, the interval grows to _LISTED_SHARE
# times the duration of the last listing.
_LISTED_EVERY_S = 1.0
_LISTED_SHARE = 5
# How many times to search for a moved file before its records count as lost.
_MOST_LOOKS = 3
# A file that is rewritten in place is short for a while, so it has this long to regain the part that was read.
_REWRITE_S = 10.0


class FollowedFiles(FileSource):
    """A FileSource that follows files while other programs write them.

    A line is read once its newline is written. Files in binary formats are read once they are complete, so
    writers should rename them into place.
    """

    is_live = may_grow = True

    def __init__(
        self,
        reader: Reader,
        find: Callable[[], Sequence[DataFile]],
        pause: Callable[[float], None] = time.sleep,
        clock: Clock | None = None,
        *,
        compared: ComparedColumns = NOT_COMPARED,
    ) -> None:
        """Create the source. `find` lists the current files, and `pause` sleeps between polls. See FileSource."""
        super().__init__((), reader, find, compared=compared)
        self._find = find
        self._pause = pause
        self._clock = clock or SystemClock()
        # The monotonic time before which an object store is not listed again. Local files have no such limit.
        self._listed_until_s = -math.inf
        # The paths of remote files that need not be opened again to be identified.
        self._unchanged: frozenset[str] = frozenset()
        # The error of the last listing. It is logged once, although every poll may repeat it.
        self._listing_error: str | None = None
        self.files = self._list_files()
        self._bookmarks: dict[str, Bookmarks] = {}
        # Each file's metadata at the last listing, by path.
        self._stamp: dict[str, FileStamp] = {}

    def partitions(self) -> Sequence[str]:
        with self._names_lock:
            self._refresh()
            return super().partitions()

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Match files to known partition names, and return any new notices for the user."""
        with self._names_lock:
            self._refresh()
            return super().match_partitions(known)

    def count_records(self, partition: str) -> int:
        """Count the records that read() yields by now, which exclude a last line that has no newline yet."""
        part = FilePart.from_name(partition)
        if part.end is not None:
            return super().count_records(partition)

        bookmarks = Bookmarks()

        def read(begin: int) -> Iterator[EventChunk]:
            return self._read_across_renames(
                partition,
                0,
                lambda file: self.reader.read(replace(file, bookmarks=bookmarks), begin),
            )

        # A complete file reports its length. In one that may grow, this only skips to the end, and bookmarks it.
        length = count_records(read)
        if length < BEYOND:
            return length

        bookmarked, _ = bookmarks.last_at_or_before(BEYOND)
        end = max(0, bookmarked - part.first)
        for chunk in read(end):
            if chunk.is_idle_marker:
                break
            end = chunk.span.end
        return end

    def wait(self, timeout_s: float) -> None:
        self._pause(min(timeout_s, _POLL_S))

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Follow a partition until its file is deleted or compressed."""
        if FilePart.from_name(partition).order is not None:  # shuffled by a run without `follow`
            yield from super().skim(partition, begin, None)
            return

        offset = begin
        retries = 0
        # The monotonic time until which a shortened file may grow again.
        deadline_s = math.inf
        while True:
            file = self._file_with_bookmarks(partition, offset)
            listed = self._stamp.get(file.path)
            opened = read_stamp(file)
            try:
                for chunk in self._read_checked(file, offset):
                    offset = chunk.span.end
                    retries = 0
                    deadline_s = math.inf
                    yield chunk
                    # If a remote object was replaced, open the new one at the same offset.
                    if chunk.is_idle_marker and self._is_replaced(file, listed):
                        break
                else:  # the reader has ended, so the open file will not grow
                    if not _has_newer_version(file, opened):
                        return
            except MovedError as error:
                retries += 1
                if retries > _MOST_LOOKS:
                    raise SourceError(partition, offset, error.reason) from error
                self._rescan()
            except ChangedFileError as error:
                deadline_s = min(deadline_s, self._clock.monotonic_s() + _REWRITE_S)
                if not error.is_shorter or self._clock.monotonic_s() >= deadline_s:
                    raise
                while self._clock.monotonic_s() < deadline_s:
                    yield idle_marker_chunk(partition, offset, is_silent=True)
                    if read_stamp(file) != opened:
                        break

    def skim(self, partition: str, begin: int, skim: Skim | None) -> Iterator[EventChunk]:
        del skim  # FileSource.skim() would stop at the current end of the file
        return self.read(partition, begin)

    def _is_replaced(self, file: DataFile, stamp: FileStamp | None) -> bool:
        """Return whether an object store has a newer object under the name of an open file."""
        if is_local(file):
            return False
        self._refresh()
        latest = self._stamp.get(file.path)
        return latest is not None and latest != stamp

    def _list_files(self) -> Sequence[DataFile]:
        try:
            files = self._find()
        except ListingError as error:
            if not self.files:
                raise
            if str(error) != self._listing_error:
                logger.warning("%s; continuing to read the known files", error)
            self._listing_error = str(error)
            return self.files
        except SourceError:  # no file exists at the moment
            files = ()
        self._listing_error = None
        return files

    def _identify_files(self, known: Collection[str]) -> tuple[Mapping[str, KnownFile], list[str]]:
        """Identify files, opening remote files only if they are new or changed."""
        kept = {
            name: file
            for name, file in (self._files or {}).items()
            if file.path in self._unchanged and name in known
        }

        # The base class opens every file in `self.files`, so hide the unchanged ones during the call.
        all_files = self.files
        paths = {file.path for file in kept.values()}
        self.files = [file for file in all_files if file.path not in paths]
        try:
            named, notes = super()._identify_files(known)
        finally:
            self.files = all_files
        return {**named, **kept}, notes

    def _is_empty(self, file: DataFile) -> bool:
        # With bookmarks set, the reader ignores a last line that has no newline yet. A file with only a partial record
        # then counts as empty. It cannot be identified yet, because many files could begin with the same bytes.
        return super()._is_empty(replace(file, bookmarks=Bookmarks()))

    def _file_with_bookmarks(self, partition: str, begin: int) -> DataFile:
        bookmarks = self._bookmarks.setdefault(partition, Bookmarks())
        return replace(self._resolve_file(partition, begin), bookmarks=bookmarks)

    def _refresh(self) -> None:
        """Identify the files again if any was added, renamed or truncated since the last call."""
        with self._names_lock:
            began_s = self._clock.monotonic_s()
            if began_s < self._listed_until_s:
                return

            files = self._list_files()
            if files and not is_local(files[0]):
                took_s = self._clock.monotonic_s() - began_s
                self._listed_until_s = began_s + max(_LISTED_EVERY_S, _LISTED_SHARE * took_s)

            # Files that have only grown keep their partitions. Any other change needs a new identification.
            stamps = {file.path: read_stamp(file) for file in files}
            identified_paths = {file.path for file in (self._files or {}).values()}
            is_same = stamps.keys() == self._stamp.keys() and all(
                current.is_continuation_of(self._stamp[path], is_known=path in identified_paths)
                for path, current in stamps.items()
            )
            earlier_stamps = self._stamp
            self._stamp = stamps

            if not is_same:
                self.files = files
                self._unchanged = frozenset(
                    file.path
                    for file in files
                    if not is_local(file)
                    and file.path in identified_paths
                    and file.path in earlier_stamps
                    and stamps[file.path].is_continuation_of(
                        earlier_stamps[file.path], is_known=True
                    )
                )
                self._assign_partition_names(())

    def _rescan(self) -> None:
        with self._names_lock:
            self._unchanged = frozenset()
            self._stamp = {}  # makes _refresh() find any new records in a truncated file
            super()._rescan()


def _has_newer_version(file: DataFile, opened: FileStamp) -> bool:
    """Return whether a file with the same first bytes has taken the place of one that was opened with this stamp."""
    if read_stamp(file) == opened or not file.filesystem.isfile(file.path):
        return False
    try:
        return bool(read_head(file))
    except MovedError:  # the first bytes differ
        return False
