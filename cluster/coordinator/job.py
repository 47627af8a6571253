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
class Publishing:
    """Whether replicas receive new model versions. An operator can pause that, and the guard can hold it."""

    is_paused: bool = False
    hold: Hold | None = None

    @property
    def is_on(self) -> bool:
        return not self.is_paused and self.hold is None


class Lifecycle:
    """The state of a coordinator itself. `woken` wakes its supervisor, and `replaced` says why it lost the job."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self.stopped, self.woken = threading.Event(), threading.Event()
        self.replaced: PsError | None = None

    def stop_if_replaced(self, error: Exception) -> bool:
        """Stop if the error shows that another coordinator has taken over, and return whether it does."""
        if not isinstance(error, FencedError | StaleTermError):
            return False
        if self.replaced is None:
            self.replaced = error
            self._say(f"another coordinator has taken over this job: {error}")
        self.stopped.set()
        self.woken.set()
        return True


@dataclass(slots=True)
class ShardLayout:
    """The specs of the present shards. Only resharding changes them."""

    specs: tuple[ShardSpec, ...]


@dataclass(frozen=True, slots=True)
class Job:
    """The parts of a coordinator, wired together once. Each part owns its mutable state.

    saving: A fanout for writes to the store, whose threads yield to training.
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
    layout: ShardLayout
    publishing: Publishing
    lifecycle: Lifecycle

    @property
    def term(self) -> int:
        """By which shard servers know this coordinator from others."""
        return self.store.term

    @property
    def shards(self) -> int:
        return len(self.layout.specs)

    def note(self, status: ShardServerStatus) -> None:
        """A process of a shard has said how it stands: epochs and names of partitions that are in use."""
        if status.cursor is not None:
            self.epochs.note(status.cursor.epoch)
        self.ownership.note_positions(status.positions)


def without_worker_state(manifest: Manifest) -> Manifest:
    """A checkpoint as shard servers need it: they have no use for what workers know of the stream."""
    return replace(manifest, worker=b"")
