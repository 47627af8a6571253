"""The coordinator's interface to a job's processes: which are up, and how to reach them.

cluster.fleet.local implements it in one process, and cluster.fleet.ray on a Ray cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from trilith.cluster.coordinator.operation_tracker import NO_REPORTER

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from trilith.cluster.coordinator.mover import Mover
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.net.access import DataAccess
    from trilith.ps.server.port import ShardPort
    from trilith.ps.store.merging.tasks import RunTasks


class ShardInstance(Protocol):
    """A shard instance: a named slot for one leader or standby process, which the fleet restarts in place."""

    @property
    def name(self) -> str:
        """A name that survives restarts, such as shard-3.1 for the second instance of shard 3."""
        ...

    @property
    def port(self) -> ShardPort:
        """The client for calling the shard server that currently runs in this instance."""
        ...

    @property
    def process(self) -> str | None:
        """The ID of the running shard server process, or None while it is down or starting."""
        ...


class Fleet(Protocol):
    """All processes of a job. An implementation restarts failed processes by itself."""

    def instances(self, shard: int) -> Sequence[ShardInstance]:
        """Return a shard's leader and standby instances and their replacements, or none if the shard does not exist."""
        ...

    def resize(self, shards: int, deadline_s: float, requested: WaitReporter = NO_REPORTER) -> None:
        """Add instances until there are enough for `shards` shards. Extra instances stay until retire().

        May return before the processes are up. Raises JobBusyError if there is no capacity within the
        deadline, or OperationCancelledError; no instance is added then.
        """
        ...

    def describe_capacity(self, shards: int) -> str | None:
        """Describe whether the cluster has capacity for `shards` shards, or return None if no more is needed.

        Raises JobBusyError if the capacity is known to be unobtainable.
        """
        ...

    def retire(self, shards: int) -> None:
        """Stop the instances of all shards numbered `shards` and above."""
        ...

    def scaling(
        self, workers: int, replicas: int, deadline_s: float, requested: WaitReporter
    ) -> AbstractContextManager[Callable[[], None]]:
        """Start the missing processes, and yield a function that durably commits the new numbers.

        On exit, the processes beyond the committed numbers stop. Raises SpecError, or as resize() does.
        """
        ...

    @property
    def mover(self) -> Mover | None:
        """The interface for moving processes to other machines, or None if all run on one."""
        ...

    def stop_restarting(self) -> None:
        """Stop restarting failed processes. Call this when the job is shutting down."""
        ...

    def worker_process(self, worker: int) -> str | None:
        """Return the ID of a worker's running process, or None while it is down or starting."""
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
    def data_access(self) -> DataAccess | None:
        """The credentials of the shards' data services, or None if the shards do not listen on the network."""
        ...

    @property
    def shared_cpu_count(self) -> int | None:
        """The number of CPUs that the workers share if they are threads of one process, else None."""
        ...

    @property
    def stops_at_checkpoints(self) -> bool:
        """Whether workers pause between two batches when a checkpoint is taken.

        Pausing puts all shards and metrics at the same stream offsets, which makes a resumed job
        bit-identical. The pause takes under a millisecond in a single process, and otherwise one round trip
        to the slowest process.
        """
        ...

    @property
    def run_store_tasks(self) -> RunTasks:
        """The function that runs compaction and resharding tasks. Usable before any process starts."""
        ...

    def down_reasons(self) -> Mapping[str, str]:
        """Return why each missing process is down, by name (worker-0, replica-1, shard-2.0, events)."""
        ...

    def request_heartbeat(self) -> None:
        """Ask workers and replicas to fetch new instructions now, ahead of their next heartbeat."""
        ...

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a process starts or exits. Return False on timeout."""
        ...
