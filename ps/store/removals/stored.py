"""Read all removals that apply to a store's model: its job's own lists, and the notices of other jobs."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, PsError, StoreUnavailableError
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.names import IDENTITY
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.serving_record import read_serving_record
from trilith.ps.store.records.versioned import poll_in_background
from trilith.ps.store.records.withdrawals import read_handover, read_withdrawals
from trilith.ps.store.removals.board import LocalLogBoard, NoticeFolder, has_news
from trilith.ps.store.removals.columns import ModelColumns
from trilith.ps.store.removals.links import Links, read_links
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.skips import read_skip_history

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ps.store.location import Location
    from trilith.ps.store.removals.board import Board
    from trilith.ps.store.removals.links import LogLink

# Object stores bill each listing, so this is added to the second between two polls.
REMOTE_PAUSE_S = 9.0


class StoreBoard:
    """The board of a store. Its first notice holds the lists of the store's own job."""

    def __init__(self, location: Location) -> None:
        self.location = location
        self._folder = NoticeFolder(location)
        self._start_over(identity=None)

    def _start_over(self, identity: bytes | None) -> None:
        self._identity = identity
        self._own = Notice(ModelColumns(), Removals())
        self._handover: tuple[Notice, ...] = ()
        # The result of the last call of notices(), or None before it.
        self.links: Links | None = None

    def notices(self) -> Sequence[Notice]:
        # The lists of a store that was deleted and written again start with low versions.
        identity = _read_identity_file(self.location)
        if identity != self._identity:
            self._start_over(identity)

        # A starting job saves the merged list before it deletes the handover, so this order misses nothing.
        if self.links is None and (handed_over := read_handover(self.location)):
            self._handover = (Notice(ModelColumns(), Removals(withdrawals=handed_over)),)

        known = self._own.removals
        lists = Removals(
            read_deletions(self.location, known.deletions),
            read_withdrawals(self.location, known.withdrawals),
            read_skip_history(self.location, known.skips),
        )
        self.links = (
            read_links(self.location) or self.links or Links(_stored_columns(self.location))
        )
        if not lists.has_same_lists(known) or self.links.columns != self._own.columns:
            self._own = Notice(self.links.columns, lists)
        return (self._own, *self._handover, *self._folder.notices())

    def post(self, notice: Notice) -> None:
        """Add a notice, unless the store has all its removals, or has been deleted."""
        if has_news(notice, self.notices()) and self._identity is not None:
            self._folder.post(notice)


class StoredRemovals:
    """Reads the removals of a store's model, also from the event logs that its job reads. Not thread-safe."""

    def __init__(self, location: Location) -> None:
        self.location = location
        self._store = StoreBoard(location)
        self._logs: dict[LogLink, LocalLogBoard] = {}
        self._notices: Sequence[Notice] = ()
        self._current = Removals()

    def read(self) -> Removals:
        """Return the current removals, which are the same object until they may have changed. Raises StoreError.

        The lists' versions then rise. They may exceed those of the job, so they suit no process that has a coordinator.
        """
        return self.read_notice().removals

    def read_notice(self) -> Notice:
        """Return the result of read() with the columns of the store's model."""
        own, *others = self._store.notices()
        for link in self._store.links.logs if self._store.links else ():
            if link not in self._logs:
                self._logs[link] = LocalLogBoard(link)
            others += self._logs[link].notices()

        if [own, *others] != self._notices:
            self._notices = [own, *others]
            merged = own.removals.with_notices(others, own.columns)
            self._current = _with_versions_above(merged, self._current)
        return Notice(own.columns, self._current)


def read_removals(location: Location) -> Removals:
    """Return all removals that apply to a store's model. Raises StoreError."""
    return StoredRemovals(location).read()


def share_stored_removals(location: Location, host: str) -> None:
    """Post a stopped job's removals on the boards of its event logs and served models. `host` is this machine.

    Raises StoreError if a board did not get them.
    """
    links = read_links(location)
    failures = []
    if links is None:
        links = Links(ModelColumns())
        unlinked = read_serving_record(location).sources
        failures += [f"the store does not record where {source.name} is" for source in unlinked]

    notice = StoredRemovals(location).read_notice()
    boards: list[Board] = []
    for name, url in links.stores:
        served = open_location(url)
        if links.store != location.url and _read_identity_file(served) is None:
            failures.append(f"this store was moved or copied without that of {name}")
        boards.append(StoreBoard(served))
    for log in links.logs:
        if log.folder.is_dir():
            boards.append(LocalLogBoard(log))
        elif log.host != host:  # otherwise the log has been deleted
            failures.append(f"the event log is not at {log.folder} on this machine")

    for board in boards:
        try:
            board.post(notice)
        except PsError as error:
            failures.append(str(error))
    if failures:
        raise StoreUnavailableError(
            "the change is saved in this store, but has not reached the other jobs on its data; start the "
            f"job, which passes it on: {'; '.join(failures)}"
        )


@contextmanager
def follow_removals(
    open_reader: Callable[[], StoredRemovals],
    on_change: Callable[[Removals], None],
    *,
    is_urgent: bool = False,
) -> Iterator[None]:
    """Poll a store in a thread for the duration of the context, for a process without a coordinator.

    is_urgent: Whether to poll an object store every second too, because withdrawals must take effect at once.
    """
    stop = threading.Event()
    reader: StoredRemovals | None = None
    known: Removals | None = None

    def read() -> None:
        nonlocal reader, known
        reader = reader or open_reader()
        newest = reader.read()
        if newest is not known:
            known = newest
            on_change(newest)
        if not (reader.location.is_local or is_urgent):
            stop.wait(REMOTE_PAUSE_S)

    poll_in_background(read, stop)
    try:
        yield
    finally:
        stop.set()


def _with_versions_above(removals: Removals, previous: Removals) -> Removals:
    """Give each list that has entries a higher version than it had before, so that servers apply it."""
    deletions = removals.deletions
    if deletions.ids:
        version = max(deletions.version, previous.deletions.version) + 1
        deletions = replace(deletions, version=version)

    withdrawals = removals.withdrawals
    if len(withdrawals.keys):
        version = max(withdrawals.version, previous.withdrawals.version) + 1
        withdrawals = replace(withdrawals, version=version)
    return Removals(deletions, withdrawals, removals.skips)


def _stored_columns(location: Location) -> ModelColumns:
    """Return the columns of a store without links, such as a saved model."""
    newest = CheckpointCatalog(location).newest_intact(warn=lambda _: None)
    return ModelColumns.of(None if newest is None else newest.description.features)


def _read_identity_file(location: Location) -> bytes | None:
    try:
        return location.read(IDENTITY)
    except FileMissingError:
        return None
