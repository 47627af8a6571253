"""The state that all parts of a coordinator share."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.base.errors import FencedError, PsError, StaleTermError
from trilith.ps.store.inventory import age_sort_key

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.fanout import Fanout
    from trilith.cluster.coordinator.fleet import Fleet
    from trilith.cluster.coordinator.partitions.ownership import PartitionOwnership
    from trilith.cluster.coordinator.staleness import VersionClock
    from trilith.cluster.coordinator.state.compatibility import CodeVersionCheck
    from trilith.cluster.coordinator.state.deletions import DeletionList
    from trilith.cluster.coordinator.state.leaders import LeaderRegistry
    from trilith.cluster.coordinator.state.loop import LoopGate
    from trilith.cluster.coordinator.state.members import Members
    from trilith.cluster.coordinator.state.skips import SkipList
    from trilith.cluster.coordinator.state.store import JobStore
    from trilith.cluster.coordinator.state.stored_sample import StoredSample
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Cursor
    from trilith.ps.server.port import ShardPort, ShardServerStatus
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Manifest


class EpochSequence:
    """A counter that issues model version numbers to all shards and never reuses one. Thread-safe."""

    def __init__(self, newest: int = 0) -> None:
        self._lock = threading.Lock()
        self.newest = newest

    def next_epoch(self) -> int:
        with self._lock:
            self.newest += 1
            return self.newest

    def record(self, epoch: int) -> None:
        with self._lock:
            self.newest = max(self.newest, epoch)


class PauseBarrier:
    """A reference-counted request for workers to pause. Thread-safe.

    Each pause has a unique number, which workers send back to confirm that they have paused.
    """

    def __init__(self, first: int = 0) -> None:
        """Set up pause requests. `first` must exceed the ID of every pause of an earlier coordinator."""
        self._lock = threading.Lock()
        self._number = first
        self._request_count = 0

    @property
    def request_id(self) -> int | None:
        """The ID of the current request for workers to pause, or None if they may train."""
        with self._lock:
            return self._number if self._request_count else None

    def request_pause(self) -> int:
        """Request a pause, and return the number that paused workers report in their heartbeats."""
        with self._lock:
            if self._request_count == 0:
                self._number += 1
            self._request_count += 1
            return self._number

    def release_pause(self) -> None:
        with self._lock:
            self._request_count -= 1


@dataclass(frozen=True, slots=True)
class Hold:
    """A suspension of model publishing, imposed by the guard after anomalous data. `since_us` is wall time.

    Replicas serve `checkpoint` meanwhile or, if it is None, keep their current weights.
    live_good_until_us: If another job trains the live model and has raised an alarm, the event time up to which its
        data was normal. Otherwise 0.
    """

    reasons: tuple[str, ...]
    since_us: int
    checkpoint: Cursor | None = None
    live_good_until_us: int = 0


@dataclass(slots=True)
class Publishing:
    """Whether replicas receive new model versions. An operator or the anomaly guard can suspend publishing.

    HoldManager is the only writer. Other threads read the fields without a lock.

    is_paused: Whether an operator has paused publishing.
    hold: The guard's hold, which is independent of the pause.
    since_us: The wall time at which publishing stopped.
    pinned: The checkpoint of a pause, or of a hold that ended during it.
    others: The checkpoints of the served models that other jobs train, by name.
    """

    is_paused: bool = False
    hold: Hold | None = None
    since_us: int = 0
    pinned: Cursor | None = None
    others: Mapping[str, Cursor] = field(default_factory=dict)

    @property
    def checkpoint(self) -> Cursor | None:
        """The checkpoint of the job's own model that replicas must serve, or None to keep their weights."""
        hold = self.hold
        # If both a pause and a hold name a checkpoint, the older one applies.
        hold_checkpoint = None if hold is None else hold.checkpoint
        checkpoints = [at for at in (self.pinned, hold_checkpoint) if at is not None]
        return min(checkpoints, key=age_sort_key, default=None)

    @property
    def is_enabled(self) -> bool:
        return not self.is_paused and self.hold is None


class Lifecycle:
    """A coordinator's stop and wake-up events.

    stopped: Ends all of the coordinator's loops.
    woken: Makes the supervisor check the job's processes now. The supervisor clears it.
    replaced: The error which showed that another coordinator has taken over, or None.
    """

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self.stopped = threading.Event()
        self.woken = threading.Event()
        self.replaced: PsError | None = None

    def stop_if_replaced(self, error: Exception) -> bool:
        """Stop this coordinator and return True if the error shows that another coordinator has taken over."""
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
    """The configuration of the job's current shards. Only resharding changes it."""

    specs: tuple[ShardSpec, ...]


@dataclass(frozen=True, slots=True)
class CoordinatorContext:
    """The components of a coordinator, wired together once. Each component owns its mutable state.

    fanout: Runs all parallel calls to the shard servers, except checkpoint writes.
    compatibility: Rejects processes that run other code than the job.
    sample: Keeps the store's sample of recent examples.
    loop: Admits the user's own training loop to a job of tables alone. It is None in any other job.
    saving: Runs checkpoint writes on all shards in parallel, in threads that give way to training.
    """

    plan: Plan
    fleet: Fleet
    store: JobStore
    leaders: LeaderRegistry
    epochs: EpochSequence
    version_clock: VersionClock
    members: Members
    ownership: PartitionOwnership
    barrier: PauseBarrier
    compatibility: CodeVersionCheck
    fanout: Fanout
    saving: Fanout
    clock: Clock
    notify: Callable[[str], None]
    layout: ShardLayout
    publishing: Publishing
    lifecycle: Lifecycle
    deletions: DeletionList
    skips: SkipList
    sample: StoredSample
    loop: LoopGate | None = None

    @property
    def term(self) -> int:
        """The coordinator's fencing token, which lets shard servers reject requests from older coordinators."""
        return self.store.term

    @property
    def shard_count(self) -> int:
        return len(self.layout.specs)

    @property
    def has_standbys(self) -> bool:
        return any(len(self.fleet.instances(shard)) > 1 for shard in range(self.shard_count))

    def next_version_time_us(self) -> int:
        """Return the time of a new model version, from which replicas measure their staleness."""
        owners = {*self.ownership.partition_owners().values(), *self.ownership.taking_turns()}
        return self.version_clock.next_time_us(owners)

    def prepare_leader(self, leader: ShardPort) -> None:
        """Give a new leader the rules that no checkpoint has. Call this before it enters the routing table."""
        self.deletions.send_to(leader)
        if self.loop is not None:
            self.loop.send_to(leader)

    def record(self, status: ShardServerStatus) -> None:
        """Record a shard server's model version and partition names, so that they are never reused."""
        if status.cursor is not None:
            self.epochs.record(status.cursor.epoch)
        self.ownership.record_positions(status.positions)


def without_worker_state(manifest: Manifest) -> Manifest:
    """Return the manifest without the worker state, which shard servers do not need."""
    return replace(manifest, worker=b"")
