"""The seam between a job's decisions and where they take effect: who is up, and how to reach it.

Two fleets implement it: cluster.fleet.local in this process, cluster.fleet.ray on a cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from trilith.cluster.coordinator.under_way import NOBODY

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.server.port import ShardPort
    from trilith.ps.store.tasks import RunTasks


class ShardSeat(Protocol):
    """A place for one process of a shard: its leader, or a standby. Restarted in place by the fleet.

    name: for people, and the same over restarts. port: reaches whatever process sits there now.
    """

    @property
    def name(self) -> str:
        """Such as shard-3.1: the second seat of shard 3."""
        ...

    @property
    def port(self) -> ShardPort:
        """Its process."""
        ...

    @property
    def process(self) -> str | None:
        """ShardServerStatus.process of the one that is up; None while it is down or starting."""
        ...


class Fleet(Protocol):
    """All places. What is down is started again by whoever implements this, without being asked."""

    def seats(self, shard: int) -> Sequence[ShardSeat]:
        """The seats of one shard: one, and one for each standby. None of them is special.

        Empty if the shard has no seats yet, or they were retired.
        """
        ...

    def resize(self, shards: int, deadline_s: float, asked: Waiting = NOBODY) -> None:
        """Have seats for so many shards, beside those there are; seats beyond are kept until retire().

        asked: told what is waited for. No effect where there are as many. May return before their processes are up.
        Raises base.errors.JobBusyError where there is no room for them within the deadline, OperationCancelledError. Then
        no seat is new.
        """
        ...

    def room_for(self, shards: int) -> str | None:
        """Whether resize() would find room at once or wait for it, for people; None: it needs none.

        Raises base.errors.JobBusyError where it would wait in vain, as far as is known.
        """
        ...

    def retire(self, shards: int) -> None:
        """End the processes of seats beyond so many shards."""
        ...

    def let_go(self) -> None:
        """Stop restarting processes, because the job ends."""
        ...

    def worker_process(self, worker: int) -> str | None:
        """WorkerHeartbeat.process of the worker that is up; None while it is down or starting."""
        ...

    @property
    def workers(self) -> int:
        """How many workers there are to be."""
        ...

    @property
    def replicas(self) -> int:
        """How many replicas there are to be."""
        ...

    @property
    def stops_at_checkpoints(self) -> bool:
        """Whether workers stop between two batches while shards cut the epoch of a checkpoint.

        All shards of every checkpoint then stand at one position, and it has exactly what was counted
        there, so that a job that goes on from it ends in the same bytes. It takes a fraction of a
        millisecond where processes are called directly, else a round trip to the slowest of them.
        """
        ...

    @property
    def run_store_tasks(self) -> RunTasks:
        """Runs compaction and resharding, one task for each shard. It works before any process is up."""
        ...

    def absent(self) -> Mapping[str, str]:
        """Whose processes should be up and are not, by name (worker-0, replica-1, shard-2.0, events), and why."""
        ...

    def nudge(self) -> None:
        """Have workers and replicas send a heartbeat now, since the answer will be another one.

        Where a nudge is lost, or a fleet has no way to send one, the next heartbeat makes up for it.
        """
        ...

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a process came or went; False where none did in time."""
        ...
