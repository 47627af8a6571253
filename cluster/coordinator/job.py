"""What the parts of a coordinator share: the job, its processes, and what is known of them."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import FencedError, PsError, StaleTermError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.compatibility import Compatibility
    from trilith.cluster.coordinator.fanout import Fanout
    from trilith.cluster.coordinator.fleet import Fleet
    from trilith.cluster.coordinator.leaders import Leaders
    from trilith.cluster.coordinator.members import Members
    from trilith.cluster.coordinator.ownership import Ownership
    from trilith.cluster.coordinator.store import JobStore
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Cursor
    from trilith.ps.server.port import ShardServerStatus
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.manifest import Manifest


class EpochSequence:
    """The numbers of epochs: common to all shards, and above any there has been.

    Safe to use from several threads.
    """

    def __init__(self, newest: int = 0) -> None:
        self._changing = threading.Lock()
        self._newest = newest

    @property
    def newest(self) -> int:
        """The highest number there has been anywhere."""
        return self._newest

    def next(self) -> int:
        """A number that nothing has been sealed as."""
        with self._changing:
            self._newest += 1
            return self._newest

    def note(self, epoch: int) -> None:
        """There is such an epoch somewhere."""
        with self._changing:
            self._newest = max(self._newest, epoch)


class Barrier:
    """Counts who wants workers to stand still. Safe to use from several threads.

    A number belongs to the time from the first who wants it to the last who no longer does. So a
    worker that reports the number has stopped since that time began.
    """

    def __init__(self, first: int = 0) -> None:
        """first: above any number of a coordinator before this one."""
        self._changing = threading.Lock()
        self._number = first
        self._wanted = 0

    @property
    def number(self) -> int | None:
        """What workers are told; None: go on."""
        with self._changing:
            return self._number if self._wanted else None

    def raise_(self) -> int:
        """Want workers to stand still; the number to look for in their heartbeats."""
        with self._changing:
            if self._wanted == 0:
                self._number += 1
            self._wanted += 1
            return self._number

    def lower(self) -> None:
        """Want it no more."""
        with self._changing:
            self._wanted -= 1


@dataclass(frozen=True, slots=True)
class Hold:
    """Replicas get nothing that was learned, as the data are not as usual. reasons: for people. since_us: wall time.

    checkpoint: what they serve meanwhile; None: there was none, and they stay where they are.
    """

    reasons: tuple[str, ...]
    since_us: int
    checkpoint: Cursor | None = None


@dataclass(slots=True)
class Job:
    """One running job.

    specs: of the shards there are now. fanout: calls to many processes; saving: those that write to the
    store, in threads that give way to training. is_publishing_paused: an operator wants replicas to stay where they
    are. hold: the guard does.
    stopped: set once the coordinator is to do nothing more. woken: set where something has happened
    that the supervisor should look at. replaced: why this coordinator is none any more.
    """

    plan: Plan
    fleet: Fleet
    store: JobStore
    leaders: Leaders
    epochs: EpochSequence
    members: Members
    ownership: Ownership
    barrier: Barrier
    compatibility: Compatibility
    fanout: Fanout
    saving: Fanout
    clock: Clock
    say: Callable[[str], None]
    specs: tuple[ShardSpec, ...]
    stopped: threading.Event
    woken: threading.Event
    is_publishing_paused: bool = False
    hold: Hold | None = None
    replaced: PsError | None = None

    @property
    def term(self) -> int:
        """By which shard servers know this coordinator from others."""
        return self.store.term

    @property
    def publishing(self) -> bool:
        """Whether replicas are given what is sealed."""
        return not self.is_publishing_paused and self.hold is None

    @property
    def shards(self) -> int:
        return len(self.specs)

    def note(self, status: ShardServerStatus) -> None:
        """A process of a shard has said how it stands: epochs and names of partitions that are in use."""
        if status.cursor is not None:
            self.epochs.note(status.cursor.epoch)
        self.ownership.note_positions(status.positions)

    def stop_if_replaced(self, error: Exception) -> bool:
        """Do nothing more if an error says that another coordinator has taken over; whether it does."""
        if not isinstance(error, FencedError | StaleTermError):
            return False
        if self.replaced is None:
            self.replaced = error
            self.say(f"this coordinator has been replaced: {error}")
        self.stopped.set()
        self.woken.set()
        return True


def without_worker_state(manifest: Manifest) -> Manifest:
    """A checkpoint as shard servers need it: they have no use for what workers know of the stream."""
    return replace(manifest, worker=b"")
