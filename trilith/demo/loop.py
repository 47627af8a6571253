"""The demo's running job, whose shard can be killed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.api.loop import Loop
from trilith.base.errors import PsError
from trilith.ps.stream import parse_stage_partition

if TYPE_CHECKING:
    from trilith.ps.stream import Positions, Stage
    from trilith.serving.replica.replica import SyncState


class DemoLoop(Loop):
    """A Loop that exposes the progress of its only shard and its replicas, and can kill the shard."""

    poll_s = 0.02
    visits_per_s = 500.0

    def sync_state(self, replica: int) -> SyncState:
        return self._run.fleet.replica_processes[replica].replica.sync_state()

    def instructions(self) -> list[str]:
        return [f"serving on {self.address}; ps-admin reaches the job at {self.admin_address}"]

    def raise_if_failed(self) -> None:
        self._raise_if_failed()

    def applied_records(self, stage: Stage) -> int:
        """Return the number of a stage's records that the shard has applied, or 0 while it is down."""
        leader = self._run.coordinator.job.leaders.leader_of(0)
        if leader is None or not leader.is_up:
            return 0
        try:
            return stage_records(leader.instance.port.hello().positions, stage)
        except PsError:
            return 0

    def saved_records(self, stage: Stage) -> int:
        """Return the number of a stage's records that the newest checkpoint covers."""
        newest = self._run.coordinator.job.store.newest
        return 0 if newest is None else stage_records(newest.positions, stage)

    def kill_shard(self) -> int:
        """Kill the shard's server, and return the number of live records that it had applied.

        The coordinator is not told: it detects the failure as it does on a cluster.
        """
        [instance] = self._run.fleet.instances(0)
        return stage_records(instance.kill(), "live")

    def restart_shard(self) -> None:
        """Start an empty shard server, as Ray would. The coordinator restores it from the newest checkpoint."""
        [instance] = self._run.fleet.instances(0)
        self._run.fleet.restart(instance)


def stage_records(positions: Positions, stage: Stage) -> int:
    """Return the sum of the offsets of a stage's partitions."""
    return sum(stage_offsets(positions, stage).values())


def stage_offsets(positions: Positions, stage: Stage) -> dict[str, int]:
    """Return the offsets of a stage's partitions, by their names in the stage's source."""
    offsets = {}
    for name, offset in positions.items():
        parsed = parse_stage_partition(name)
        if parsed is not None:
            partition_stage, _, source_name = parsed
            if partition_stage == stage:
                offsets[source_name] = offset
    return offsets
