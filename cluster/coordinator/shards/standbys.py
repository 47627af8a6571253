"""Tell each standby which leader to follow."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.cluster.coordinator.context import without_worker_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.fleet import ShardInstance
    from trilith.cluster.coordinator.state.leaders import ShardLeader
    from trilith.ps.server.port import ShardServerStatus

# The standby's process ID, and the leader's address and generation.
_Reported = tuple[str, str, int]


class Standbys:
    """A record of the leader that each standby was told to follow."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._assigned_leaders: dict[str, _Reported] = {}
        self._in_flight: set[str] = set()

    def reconcile(self, seen: Mapping[str, ShardServerStatus]) -> None:
        """Tell each standby to follow its shard's current leader. Does not block."""
        job = self._job
        for shard, led in job.leaders.by_shard().items():
            for instance in job.fleet.instances(shard):
                status = seen.get(instance.name)
                if (
                    status is None
                    or instance.name == led.instance.name
                    or instance.process != status.process
                ):
                    continue
                reported = (status.process, led.leader.address, led.leader.generation)
                with self._lock:
                    is_known = (
                        self._assigned_leaders.get(instance.name) == reported
                        and status.role == "following"
                    )
                    if is_known or instance.name in self._in_flight:
                        continue
                    self._in_flight.add(instance.name)
                job.fanout.submit(
                    lambda shard=shard, instance=instance, led=led, reported=reported: (
                        self._send_follow(  # type: ignore[misc]
                            shard, instance, led, reported
                        )
                    )
                )

    def _send_follow(
        self, shard: int, instance: ShardInstance, led: ShardLeader, reported: _Reported
    ) -> None:
        job = self._job
        try:
            # This instance may have become the leader in the meantime.
            if shard < job.shard_count and job.leaders.leader_of(shard) is led:
                way = job.store.latest_manifest()
                manifest = None if way is None else without_worker_state(way)
                spec, address = job.layout.specs[shard], led.leader.address
                instance.port.follow(job.term, spec, job.shard_count, manifest, address)
                with self._lock:
                    self._assigned_leaders[instance.name] = reported
        except PsError as error:
            # The next review retries.
            job.lifecycle.stop_if_replaced(error)
        finally:
            with self._lock:
                self._in_flight.discard(instance.name)
