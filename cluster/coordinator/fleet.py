"""The coordinator's interface to a job's processes: which are up, and how to reach them.

cluster.fleet.local implements it in one process, and cluster.fleet.ray on a Ray cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from trilith.cluster.coordinator.operation_tracker import NO_REPORTER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.server.port import ShardPort
    from trilith.ps.store.tasks import RunTasks


class ShardInstance(Protocol):
    """A shard instance: a named slot for one leader or standby process, which the fleet restarts in place."""

    @property
    def name(self) -> str:
        """A name that survives restarts, such as shard-3.1 for the second instance of shard 3."""
        ...

    @property
    def port(self) -> ShardPort:
        """The interface to the instance's current process."""
        ...

    @property
    def process(self) -> str | None:
        """The ShardServerStatus.process of the live process, or None while it is down or starting."""
        ...


class Fleet(Protocol):
    """All processes of a job. An implementation restarts failed processes by itself."""

    def instances(self, shard: int) -> Sequence[ShardInstance]:
        """Return a shard's interchangeable instances (one, plus one per standby), or none if it is retired or new."""
        ...

    def resize(self, shards: int, deadline_s: float, requested: WaitReporter = NO_REPORTER) -> None:
        """Add instances until there are enough for `shards` shards. Extra instances stay until retire().

        May return before the processes are up. Raises JobBusyError if there is no capacity within the
        deadline, or OperationCancelledError; no instance is added then.
        """
        ...

    def capacity_for(self, shards: int) -> str | None:
        """Describe whether resize() would have to wait for capacity, or return None if it needs none.

        Raises JobBusyError if the capacity is known to be unobtainable.
        """
        ...

    def retire(self, shards: int) -> None:
        """Stop the instances of all shards numbered `shards` and above."""
        ...

    def let_go(self) -> None:
        """Stop restarting processes, because the job ends."""
        ...

    def worker_process(self, worker: int) -> str | None:
        """Return the WorkerHeartbeat.process of a live worker, or None while it is down or starting."""
        ...

    @property
    def workers(self) -> int:
        """The desired number of workers."""
        ...

    @property
    def replicas(self) -> int:
        """The desired number of replicas."""
        ...

    @property
    def stops_at_checkpoints(self) -> bool:
        """Whether workers pause between two batches while the shards cut a checkpoint's epoch.

        All shards and metrics in a checkpoint are then at one position, so a resumed job gives identical
        bytes. The pause takes under a millisecond in one process, and otherwise one round trip to the slowest
        process.
        """
        ...

    @property
    def run_store_tasks(self) -> RunTasks:
        """The runner of per-shard compaction and resharding tasks. It works before any process is up."""
        ...

    def absent(self) -> Mapping[str, str]:
        """Return why each missing process is down, by name (worker-0, replica-1, shard-2.0, events)."""
        ...

    def nudge(self) -> None:
        """Have workers and replicas send a heartbeat now to fetch the new desired state.

        This is best effort: otherwise the next regular heartbeat fetches it.
        """
        ...

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a process starts or exits. Return False on timeout."""
        ...
