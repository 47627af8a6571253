"""The places where jobs leave notices of their removals for each other (docs/design/removals.md#boards)."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

import xxhash

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.names import NOTICES, is_notice_name, notice_name
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.skips import NO_SKIPS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.store.location import Location
    from trilith.ps.store.removals.links import LogLink

# A writer may replace a listed file before it is read.
_ATTEMPTS = 20


class Board(Protocol):
    """A place that holds notices. Its methods are not thread-safe, and raise StoreError."""

    def notices(self) -> Sequence[Notice]:
        """Return the current notices. One that has not changed is the same object as before."""
        ...

    def post(self, notice: Notice) -> None:
        """Add a notice durably, unless the board already has all its removals."""
        ...


class EventLogBoard(Board, Protocol):
    """The board of an event log. `link` tells a command where to find it while the job is stopped."""

    link: LogLink


class NoticeFolder:
    """The folder `removals` of a store or an event log, which any number of processes may change without a lock.

    A file is never modified, and its name includes its hash. A writer merges its notice with the files from models
    with the same columns, writes the result, and only then deletes those files. A concurrent writer thus loses nothing.
    """

    def __init__(self, location: Location) -> None:
        self._location = location
        self._read: dict[str, Notice] = {}

    def notices(self) -> Sequence[Notice]:
        attempts_left = _ATTEMPTS
        while True:
            names = [
                file.name for file in self._location.list(NOTICES) if is_notice_name(file.name)
            ]
            try:
                self._read = {name: self._read.get(name) or self._load(name) for name in names}
            except FileMissingError:
                attempts_left -= 1
                if not attempts_left:
                    raise
            else:
                return tuple(self._read.values())

    def post(self, notice: Notice) -> None:
        if not has_news(notice, self.notices()):
            return

        similar = {
            name: other
            for name, other in self._read.items()
            if (other.columns, other.has_same_items) == (notice.columns, notice.has_same_items)
        }
        removals = notice.removals
        for other in similar.values():
            removals = removals.merged(other.removals)

        data = replace(notice, removals=removals).encode()
        kind = xxhash.xxh3_64_hexdigest(repr(notice.columns.encode()).encode(errors="replace"))
        name = notice_name(kind, xxhash.xxh3_128_hexdigest(data))
        self._location.write(name, [data])
        self._location.delete(similar.keys() - {name})

    def _load(self, name: str) -> Notice:
        path = self._location.full_name(name)
        try:
            return Notice.decode(self._location.read(name), path)
        except CorruptFileError as error:
            remedy = "delete it, and start the job that made these removals, which writes it again"
            raise CorruptFileError(path, f"the file is corrupt; {remedy}") from error


class LocalLogBoard:
    """The board of an event log on this machine.

    A job that receives the events owns all streams in their folder, which hold the same users and items. It therefore
    also posts there, for the readers of its other streams. Skipped ranges concern only the stream itself.
    """

    def __init__(self, link: LogLink) -> None:
        self.link = link
        self._stream = NoticeFolder(LocalLocation(os.fspath(link.folder)))
        self._all_streams = NoticeFolder(LocalLocation(os.fspath(link.folder.parent)))

    def notices(self) -> Sequence[Notice]:
        return (*self._stream.notices(), *self._all_streams.notices())

    def post(self, notice: Notice) -> None:
        notice = notice.for_event_log()
        self._stream.post(notice)
        if self.link.owns_all_streams:
            self._all_streams.post(
                replace(notice, removals=replace(notice.removals, skips=NO_SKIPS))
            )


def has_news(notice: Notice, known: Sequence[Notice]) -> bool:
    """Return whether a notice has a removal that the `known` notices lack."""
    listed = Removals().with_notices(known, notice.columns)
    return listed.merged(notice.removals) is not listed
