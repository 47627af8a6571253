"""The state that all parts of a coordinator share."""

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
    """The source of epoch numbers, which are shared by all shards and never reused. Thread-safe."""

    def __init__(self, newest: int = 0) -> None:
        self._changing = threading.Lock()
        self._newest = newest

    @property
    def newest(self) -> int:
        return self._newest

    def next(self) -> int:
        with self._changing:
            self._newest += 1
            return self._newest

    def record(self, epoch: int) -> None:
        with self._changing:
            self._newest = max(self._newest, epoch)


class Barrier:
    """A reference-counted request for workers to pause. Thread-safe.

    Each uninterrupted period with holders has its own number, so a worker that reports the number has paused
    within that period.
    """

    def __init__(self, first: int = 0) -> None:
        """`first` must exceed every number that an earlier coordinator used."""
        self._changing = threading.Lock()
        self._number = first
        self._wanted = 0

    @property
    def number(self) -> int | None:
        """The barrier number to send to workers, or None if they may train."""
        with self._changing:
            return self._number if self._wanted else None

    def raise_(self) -> int:
        """Request a pause, and return the number that paused workers report in their heartbeats."""
        with self._changing:
            if self._wanted == 0:
                self._number += 1
            self._wanted += 1
            return self._number

    def lower(self) -> None:
        with self._changing:
            self._wanted -= 1


@dataclass(frozen=True, slots=True)
class Hold:
    """The guard's hold on publishing after anomalous data. `since_us` is wall time.

    Replicas serve `checkpoint` meanwhile or, if it is None, keep their current weights.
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

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self.stopped, self.woken = threading.Event(), threading.Event()
        self.replaced: PsError | None = None

    def stop_if_replaced(self, error: Exception) -> bool:
        """Stop if the error shows that another coordinator has taken over, and return whether it does."""
        if not isinstance(error, FencedError | StaleTermError):
            return False
        if self.replaced is None:
            self.replaced = error
            self._notify(f"another coordinator has taken over this job: {error}")
        self.stopped.set()
        self.woken.set()
        return True


@dataclass(slots=True)
class ShardLayout:
    """The specs of the present shards. Only resharding changes them."""

    specs: tuple[ShardSpec, ...]


@dataclass(frozen=True, slots=True)
class CoordinatorContext:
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
    notify: Callable[[str], None]
    layout: ShardLayout
    publishing: Publishing
    lifecycle: Lifecycle

    @property
    def term(self) -> int:
        """The number by which shard servers distinguish this coordinator from others."""
        return self.store.term

    @property
    def shards(self) -> int:
        return len(self.layout.specs)

    def record(self, status: ShardServerStatus) -> None:
        """Record the epoch and the partition names in a shard server's status as in use."""
        if status.cursor is not None:
            self.epochs.record(status.cursor.epoch)
        self.ownership.record_positions(status.positions)


def without_worker_state(manifest: Manifest) -> Manifest:
    """Return the manifest without the worker state, which shard servers do not need."""
    return replace(manifest, worker=b"")
