"""A live source of files: lines that are appended, files that are rotated, new files.

A partition is what a file holds, not its name: a log that is renamed goes on, the new one under its name is another
partition, and a log that is copied and then cut short goes on in its copy.
"""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.files import Bookmarks, ListingError, is_local

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.fingerprint import KnownFile
    from trilith.ingest.sources.reader import Reader
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

# How often files are asked whether they have grown: a millisecond or two of processor time a second.
_POLL_S = 0.01
# How often a store is asked for its files, and at most so many times as long as its answer takes.
_LISTED_EVERY_S, _LISTED_SHARE = 1.0, 5
# How often what a file held is looked for elsewhere before it counts as lost.
_MOST_LOOKS = 3


class FollowedFiles(FileSource):
    """A LiveSource over files that others write; otherwise as FileSource.

    A line counts once it has ended. Files of other formats than text count once they are whole, as a
    writer that renames them into place leaves them.
    """

    is_live = True

    def __init__(
        self,
        reader: Reader,
        find: Callable[[], Sequence[DataFile]],
        pause: Callable[[float], None] = time.sleep,
        clock: Clock | None = None,
    ) -> None:
        """find: the files as they are now, or a SourceError where there is none. pause: waits so many seconds."""
        super().__init__((), reader, find)
        self._find = find
        self._pause = pause
        self._clock = clock or SystemClock()
        # When a store may be asked again; files of this machine are looked at each time.
        self._listed_until_s = -math.inf
        # By path, files of a store that need not be opened to know what they are.
        self._unchanged: frozenset[str] = frozenset()
        self._all = self._listed()
        self._bookmarks: dict[str, Bookmarks] = {}
        self._told: set[str] = set()
        self._stamp: dict[str, _Stamp] = {}

    def partitions(self) -> Sequence[str]:
        """One partition a file that holds records now."""
        with self._naming:
            self._refresh()
            return super().partitions()

    def recognise(self, known: Collection[str]) -> list[str]:
        """Each note comes once."""
        with self._naming:
            self._refresh()
            notes = [note for note in super().recognise(known) if note not in self._told]
            self._told.update(notes)
            return notes

    def wait(self, timeout_s: float) -> None:
        self._pause(min(timeout_s, _POLL_S))

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """A partition ends once its file is deleted, or was compressed."""
        at, looks = begin, 0
        while True:
            file = self._followed(partition, at)
            stamp = self._stamp.get(file.path)
            try:
                for chunk in self.reader.read(file, at):
                    at, looks = chunk.span.end, 0
                    yield chunk
                    if chunk.is_quiet and self._is_replaced(file, stamp):
                        break
                else:
                    return
            except MovedError as error:
                looks += 1
                if looks > _MOST_LOOKS:
                    raise SourceError(partition, at, error.reason) from error
                self._look_again()

    def _is_replaced(self, file: DataFile, stamp: _Stamp | None) -> bool:
        """Whether a store has another object under the name of an open file: what was appended is only there."""
        if is_local(file):
            return False
        self._refresh()
        found = self._stamp.get(file.path)
        return found is not None and found != stamp

    def _listed(self) -> Sequence[DataFile]:
        try:
            return self._find()
        except ListingError as error:
            if not self._all:
                raise
            logger.warning("%s; the files that are known are read on", error)
            return self._all
        except SourceError:  # there is none now
            return ()

    def _recognised(self, known: Collection[str]) -> tuple[Mapping[str, KnownFile], list[str]]:
        """A store is asked only for files that are new or have changed."""
        kept = {
            name: file
            for name, file in (self._files or {}).items()
            if file.path in self._unchanged and name in known
        }
        every, paths = self._all, {file.path for file in kept.values()}
        self._all = [file for file in every if file.path not in paths]
        try:
            named, notes = super()._recognised(known)
        finally:
            self._all = every
        return {**named, **kept}, notes

    def _is_empty(self, file: DataFile) -> bool:
        # A first line that has not ended yet is the beginning of many files: none is known by it.
        return super()._is_empty(replace(file, bookmarks=Bookmarks()))

    def _followed(self, partition: str, begin: int) -> DataFile:
        bookmarks = self._bookmarks.setdefault(partition, Bookmarks())
        return replace(self._file(partition, begin), bookmarks=bookmarks)

    def _refresh(self) -> None:
        """Look for new files, where any was added, renamed or cut short since the last time."""
        with self._naming:
            began_s = self._clock.monotonic_s()
            if began_s < self._listed_until_s:
                return
            files = self._listed()
            if not all(map(is_local, files[:1])):
                took_s = self._clock.monotonic_s() - began_s
                self._listed_until_s = began_s + max(_LISTED_EVERY_S, _LISTED_SHARE * took_s)
            stamp = {file.path: _stamp_of(file) for file in files}
            known = {file.path for file in (self._files or {}).values()}
            is_same = stamp.keys() == self._stamp.keys() and all(
                now.may_follow(self._stamp[path], is_known=path in known)
                for path, now in stamp.items()
            )
            before, self._stamp = self._stamp, stamp
            if not is_same:
                self._all = files
                self._unchanged = frozenset(
                    file.path
                    for file in files
                    if not is_local(file)
                    and file.path in known
                    and file.path in before
                    and stamp[file.path].may_follow(before[file.path], is_known=True)
                )
                self._name_all(())

    def _look_again(self) -> None:
        with self._naming:
            self._unchanged = frozenset()
            self._stamp = {}  # a file that was cut short has records that are new
            super()._look_again()


@dataclass(frozen=True, slots=True)
class _Stamp:
    """What tells, without reading a file, that it may hold other records than before."""

    identity: object
    size_bytes: int
    # Of an object in a store, which nobody changes in place.
    version: object = None

    def may_follow(self, before: _Stamp, *, is_known: bool) -> bool:
        """Whether a file has been appended to at the most.

        is_known: as a partition. Else it had no record yet, or was the copy of another, and any change counts.
        """
        if self.identity != before.identity:
            return False
        if self.size_bytes == before.size_bytes and self.version != before.version:
            return False
        return self.size_bytes >= before.size_bytes if is_known else self == before


def _stamp_of(file: DataFile) -> _Stamp:
    try:
        found = file.filesystem.info(file.path)
    except OSError:  # gone since it was listed
        return _Stamp(None, 0)
    return _Stamp(
        found.get("ino"), int(found.get("size") or 0), found.get("ETag") or found.get("etag")
    )
