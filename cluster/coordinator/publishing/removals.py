"""Exchange a running job's removals with its event logs, and with the stores of the other models that it serves."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import (
    JobBusyError,
    NoStoreError,
    PsError,
    StoreUnavailableError,
)
from trilith.base.redaction import redact_url
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.publishing.model_choice import RUN_ITS_JOB
from trilith.cluster.coordinator.publishing.removal_checks import (
    check_deletion_reaches,
    followed_columns,
)
from trilith.job.opening.removals import model_columns
from trilith.ps.store.catalog import NewestCheckpointPoller
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.withdrawals import delete_handover, read_handover
from trilith.ps.store.removals.board import NoticeFolder
from trilith.ps.store.removals.clean import unclean_reason
from trilith.ps.store.removals.links import Links, read_links, write_links
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.stored import REMOTE_PAUSE_S, StoreBoard

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
    from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.location import Location
    from trilith.ps.store.removals.board import Board
    from trilith.ps.store.removals.columns import ModelColumns
    from trilith.serving.server.served_models import FollowedModel

_POLL_S = 1.0
# A call waits this long for a board that the loop or another call is using. This fits into a relayed call.
_LOCK_S = 2.0


@dataclass(slots=True)
class _Peer:
    """A board, and how far the job has exchanged removals with it. `lock` guards the board, `seen` and `posted`.

    title: Its name in messages.
    is_read_only: Whether the job only reads it, as it does the board of its own store.
    pause_s: The time that is added between two polls.
    """

    title: str
    board: Board
    is_read_only: bool = False
    pause_s: float = 0.0
    lock: threading.Lock = field(default_factory=threading.Lock)
    seen: Sequence[Notice] | None = None
    posted: Removals | None = None
    next_poll_s: float = float("-inf")
    is_failing: bool = False

    @classmethod
    def of_store(cls, location: Location) -> _Peer:
        pause_s = 0.0 if location.is_local else REMOTE_PAUSE_S
        return cls(f"store {redact_url(location.url)}", StoreBoard(location), pause_s=pause_s)


@dataclass(frozen=True, slots=True)
class _ServedStore:
    """The store of a model that the job serves and another job trains."""

    url: str
    location: Location
    peer: _Peer
    checkpoints: NewestCheckpointPoller

    @classmethod
    def open(cls, url: str) -> _ServedStore:
        location = open_location(url)
        return cls(url, location, _Peer.of_store(location), NewestCheckpointPoller(location))


class RemovalExchange:
    """Adopts the removals on every board that a job can reach, and posts its own there. Thread-safe."""

    def __init__(
        self, job: CoordinatorContext, models: ServedModelSet, withdrawals: WithdrawalList
    ) -> None:
        self._job = job
        self._models = models
        self._withdrawals = withdrawals
        self._columns = model_columns(job.plan)
        self._logs = job.plan.source.removal_boards()
        self._fixed_peers = [_Peer(f"the event log {log.link.folder}", log) for log in self._logs]
        self._fixed_peers += [
            _Peer.of_store(open_location(url)) for url in job.plan.replaced_stores
        ]

        self._location: Location | None = None
        if job.plan.store is not None:
            self._location = job.store.require_store("sharing removals").location
            # Withdrawals must take effect within seconds, even on an object store.
            is_urgent = self._location.is_local or self._columns.item is not None
            pause_s = 0.0 if is_urgent else REMOTE_PAUSE_S
            inbox = _Peer(
                "the store", NoticeFolder(self._location), is_read_only=True, pause_s=pause_s
            )
            self._fixed_peers.insert(0, inbox)

        # The lock guards the served models' stores, which are keyed by model name, and the links that were saved last.
        self._lock = threading.Lock()
        self._served: dict[str, _ServedStore] = {}
        self._links: Links | None = None
        # The list of deleted IDs that was last matched with each other model's columns.
        self._renamed_for: dict[ModelColumns, Deletions] = {}

    @property
    def current(self) -> Removals:
        job = self._job
        return Removals(job.deletions.current, self._withdrawals.current, job.skips.current)

    def restore(self) -> None:
        """Update the store's links. Call this once the job has adopted the store's removals. Raises StoreError."""
        location = self._location
        if location is None:
            return
        if handover := read_handover(location):
            self.adopt(Removals(withdrawals=handover))
            delete_handover(location, handover)

        # A served model that cannot be read right now must still get the removals.
        self._links = read_links(location)
        stores = () if self._links is None else self._links.stores
        self._served = {name: _ServedStore.open(url) for name, url in stores}
        self._update_links()

    def require_durable(self, requested: str) -> None:
        """Raise NoStoreError if a removal would not outlast this run of the job."""
        if self._location is None and not self._logs:
            raise NoStoreError(requested)

    def adopt(self, removals: Removals) -> None:
        """Add removals to the job's own lists. Raises JobBusyError or StoreError."""
        job = self._job
        deleted = removals.deletions.ids
        if job.deletions.current.merged(deleted) is not job.deletions.current:
            job.deletions.change(lambda deletions: deletions.merged(deleted))
            job.fleet.request_heartbeat()

        change = self._withdrawals.current.later_changes(removals.withdrawals)
        if len(change.keys):
            self._withdrawals.change([change], wait=True)
        job.skips.change(lambda history: history.merged(removals.skips))

    def share_deletion(self, ids: Mapping[str, U64]) -> None:
        """Call share() after a deletion, and raise SpecError if a served model may still use these IDs."""
        self.share()
        check_deletion_reaches(self._job, self._models.trained_elsewhere(), ids)

    def share(self) -> None:
        """Post the job's removals on all boards now, and stop serving the models that contain skipped records.

        Raises StoreUnavailableError if a board did not get them. The loop keeps trying.
        """
        failures = []
        self._follow_renamed_columns(self._models.trained_elsewhere())
        self._update_links()
        for peer in self._peers():
            is_current = peer.posted is not None and peer.posted.has_same_lists(self.current)
            try:
                if not (peer.is_read_only or is_current):
                    self._exchange(peer)
            except PsError as error:
                failures.append(f"{peer.title}: {error}")

        if failures:
            raise StoreUnavailableError(
                "the change applies to this job, but has not reached the other jobs on its data; fix the "
                f"cause, and repeat the call: {'; '.join(failures)}"
            )
        self.withhold_unclean_models()

    def run(self) -> None:
        """Poll the boards until the job stops, and then post the last changes."""
        self.poll()
        while not self._job.lifecycle.stopped.wait(_POLL_S):
            self.poll()
        for peer in self._peers():
            if not peer.is_read_only:
                self._try(peer, self._post)

    def poll(self) -> None:
        """Exchange removals with each board whose poll is due, or that lacks a change of this job."""
        try:
            self._follow_renamed_columns(self._models.trained_elsewhere())
            self._update_links()
        except PsError:
            return  # The job already reports its failing store, and the next poll tries again.

        now_s = self._job.clock.monotonic_s()
        for peer in self._peers():
            has_news = peer.posted is not None and not peer.posted.has_same_lists(self.current)
            if has_news or now_s >= peer.next_poll_s:
                peer.next_poll_s = now_s + peer.pause_s
                self._try(peer, self._exchange)

        try:
            self.withhold_unclean_models()
        except PsError:
            return  # The replicas report a store that they cannot read.

    def _peers(self) -> list[_Peer]:
        return [*self._fixed_peers, *(store.peer for store in self._served.values())]

    def _try(self, peer: _Peer, action: Callable[[_Peer], None]) -> None:
        """Run an action, and log its failure once."""
        try:
            action(peer)
        except JobBusyError:
            pass  # A call is using the board, or the job is stopping.
        except PsError as error:
            # The job already reports the failures of its own store.
            if not peer.is_failing and not peer.is_read_only:
                self._job.notify(
                    WarningMessage(
                        f"cannot exchange removals with {peer.title}: {error}; retrying",
                        WarningLevel.JOB,
                    )
                )
            peer.is_failing = True
        else:
            peer.is_failing = False

    def _exchange(self, peer: _Peer) -> None:
        with _holding(peer.lock, peer.title):
            notices = peer.board.notices()
            if notices != peer.seen:
                self.adopt(Removals().with_notices(notices, self._columns))
                peer.seen = notices
                peer.posted = None  # a store that was replaced may have lost them
        if not peer.is_read_only:
            self._post(peer)

    def _post(self, peer: _Peer) -> None:
        with _holding(peer.lock, peer.title):
            current = self.current
            if peer.posted is None or not peer.posted.has_same_lists(current):
                peer.board.post(Notice(self._columns, current))
                peer.posted = current

    def _follow_renamed_columns(self, models: Sequence[FollowedModel]) -> None:
        """List the deleted IDs under the columns of the other served models too, because the replicas apply one list."""
        deletions = self._job.deletions.current
        for model in models:
            columns = followed_columns(model)
            if self._renamed_for.get(columns) is not deletions:
                self.adopt(Notice(self._columns, Removals(deletions)).removals_for(columns))
                self._renamed_for[columns] = deletions

    def _update_links(self) -> None:
        """Follow the stores of the served models, and record them with the job's event logs. Raises StoreError."""
        if self._location is None:
            return
        with _holding(self._lock, "the store"):
            names = self._models.stored_names
            served = {name: store for name, store in self._served.items() if name in names}
            for model in self._models.trained_elsewhere():
                if model.name not in served or served[model.name].url != model.store:
                    served[model.name] = _ServedStore.open(model.store)
            self._served = served

            stores = tuple((name, store.location.url) for name, store in served.items())
            links = Links(
                self._columns, tuple(log.link for log in self._logs), stores, self._location.url
            )
            if links != self._links:
                write_links(self._location, links)
                self._links = links

    def withhold_unclean_models(self, *, is_resuming: bool = False) -> None:
        """Stop serving each other model whose newest checkpoint has trained on skipped records. Raises StoreError.

        During a pause or a hold, the replicas serve earlier checkpoints, which must stay as they are until it ends.
        """
        history = self._job.skips.current
        if not history.changes or not (is_resuming or self._job.publishing.is_enabled):
            return
        for model in self._models.trained_elsewhere():
            store = self._served.get(model.name)
            if store is not None:
                with _holding(store.peer.lock, store.peer.title):
                    reason = unclean_reason(store.location, store.checkpoints.poll(), history)
                if reason is not None:
                    self._models.withhold(model.name, f"{reason}; {RUN_ITS_JOB}")


@contextmanager
def _holding(lock: threading.Lock, title: str) -> Iterator[None]:
    if not lock.acquire(timeout=_LOCK_S):
        raise JobBusyError(f"{title} is slow; try again")
    try:
        yield
    finally:
        lock.release()
