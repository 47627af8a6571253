"""Tell each standby which leader to follow."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import PsError, TemporaryError
from trilith.cluster.coordinator.context import without_worker_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.fleet import ShardInstance
    from trilith.cluster.coordinator.state.leaders import ShardLeader
    from trilith.ps.server.port import ShardServerStatus


class _Assignment(NamedTuple):
    """A standby's process, and the leader that it must follow."""

    standby_process: str
    leader_address: str
    leader_generation: int


class Standbys:
    """A record of the leader that each standby was told to follow."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        # By instance name: the last assignment that it has accepted, and the instances that are being told one now.
        self._assigned_leaders: dict[str, _Assignment] = {}
        self._in_flight: set[str] = set()
        # By instance name, the error with which it has rejected its last follow command.
        self.errors: dict[str, str] = {}

    def reconcile(self, statuses: Mapping[str, ShardServerStatus]) -> None:
        """Tell each standby to follow its shard's current leader. Does not block."""
        job = self._job
        for shard, shard_leader in job.leaders.by_shard().items():
            for instance in job.fleet.instances(shard):
                status = statuses.get(instance.name)
                if status is None or instance.name == shard_leader.instance.name:
                    continue
                if instance.process != status.process:
                    continue  # the status came from another process of this instance

                assignment = _Assignment(
                    status.process, shard_leader.leader.address, shard_leader.leader.generation
                )
                with self._lock:
                    is_following = (
                        self._assigned_leaders.get(instance.name) == assignment
                        and status.role == "following"
                    )
                    if is_following or instance.name in self._in_flight:
                        continue
                    self._in_flight.add(instance.name)
                job.fanout.submit(
                    partial(self._send_follow, shard, instance, shard_leader, assignment)
                )

    def _send_follow(
        self,
        shard: int,
        instance: ShardInstance,
        shard_leader: ShardLeader,
        assignment: _Assignment,
    ) -> None:
        job = self._job
        try:
            # This instance may have become the leader in the meantime.
            if shard < job.shard_count and job.leaders.leader_of(shard) is shard_leader:
                latest = job.store.latest_manifest()
                manifest = None if latest is None else without_worker_state(latest)
                spec = job.layout.specs[shard]
                instance.port.follow(
                    job.term, spec, job.shard_count, manifest, shard_leader.leader.address
                )
                with self._lock:
                    self._assigned_leaders[instance.name] = assignment
                self.errors.pop(instance.name, None)
        except PsError as error:
            # The job trains without this standby, and the next reconcile() retries.
            is_expected = job.lifecycle.stop_if_replaced(error) or isinstance(error, TemporaryError)
            if not is_expected and self.errors.get(instance.name) != str(error):
                self.errors[instance.name] = str(error)
                job.notify(f"{instance.name} cannot be the standby of shard {shard}: {error}")
        finally:
            with self._lock:
                self._in_flight.discard(instance.name)
