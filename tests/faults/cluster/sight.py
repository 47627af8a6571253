"""How the processes of a job stand, as they say themselves: asked through Ray, not through the job."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.faults.cluster.counting import JOB, REPLICAS, SHARDS, WORKERS
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.ray.names import NAMESPACE, instance_name, member_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.ps.server.port import ShardServerStatus
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import ReplicaHeartbeat

# Whoever is there answers sooner as a rule; and is asked again.
_CALL_TIMEOUT_S = 0.4


@dataclass(frozen=True, slots=True)
class Member:
    """A process of the job, by the name of its actor."""

    name: str
    pid: int
    node: str


class Sight:
    """Of one job. Whoever does not answer is left out."""

    def __init__(self, standbys: int) -> None:
        self._standbys = standbys
        self._clock = SystemClock()

    def members(self, names: Sequence[str] | None = None) -> dict[str, Member]:
        """Who answers, by name: all of the job, or these."""
        handles = {name: self._handle(name) for name in names or self.names}
        requested = {
            name: handle.__ray_call__.remote(_pid_and_node)
            for name, handle in handles.items()
            if handle is not None
        }
        return {
            name: Member(name, *found) for name, found in self._collect_responses(requested).items()
        }

    def all_members(self) -> dict[str, Member]:
        """All of the job; nobody where one does not answer."""
        found = self.members()
        return found if len(found) == len(self.names) else {}

    @property
    def names(self) -> list[str]:
        """Of all members."""
        instances = [instance for shard in range(SHARDS) for instance in self.instances(shard)]
        workers = [f"worker-{number}" for number in range(WORKERS)]
        replicas = [f"replica-{number}" for number in range(REPLICAS)]
        return ["coordinator", *instances, *workers, *replicas]

    def instances(self, shard: int) -> list[str]:
        """The names of those that may lead a shard."""
        return [instance_name(shard, instance) for instance in range(1 + self._standbys)]

    def servers(self, shard: int) -> dict[str, ShardServerStatus]:
        """What the processes of a shard say of themselves."""
        return self._fetch_hellos(self.instances(shard))

    def replicas(self) -> dict[str, ReplicaHeartbeat]:
        """What the replicas say."""
        return self._fetch_hellos([f"replica-{number}" for number in range(REPLICAS)])

    def replica(self, name: str) -> ReplicaHeartbeat | None:
        """What one says."""
        return self.replicas().get(name)

    def leader(self, shard: int) -> tuple[str, ShardServerStatus] | None:
        """The seat that leads a shard and what it says, None where there is none."""
        leading = {
            name: server for name, server in self.servers(shard).items() if server.role == "leading"
        }
        if not leading:
            return None
        name = max(leading, key=lambda name: (_generation(leading[name]), name))
        return name, leading[name]

    def successor(self, shard: int, before: Collection[str]) -> ShardServerStatus | None:
        """What leads a shard and is none of these processes; waits for nobody else."""
        for _, server in self._answers(self._request_hellos(self.instances(shard))):
            if server.role == "leading" and server.process not in before:
                found: ShardServerStatus = server
                return found
        return None

    def positions(self) -> list[Positions]:
        """By shard, how far its leader has learned; of none where one has no leader that answers."""
        found = [self.leader(shard) for shard in range(SHARDS)]
        return [leader[1].positions for leader in found if leader is not None] if all(found) else []

    def owned(self) -> dict[str, int]:
        """The worker of each partition."""
        handle = self._handle("coordinator")
        if handle is None:
            return {}
        requested = {"coordinator": handle.__ray_call__.remote(_partition_owners)}
        owned: dict[str, int] = self._collect_responses(requested).get("coordinator") or {}
        return owned

    def are_ready(self, before: Mapping[str, ReplicaHeartbeat | None]) -> bool:
        """Whether all replicas serve, those of `before` in another process."""
        now = self.replicas()
        return len(now) == REPLICAS and all(
            replica.status.ready and replica.process != getattr(before.get(name), "process", None)
            for name, replica in now.items()
        )

    def _fetch_hellos(self, names: Sequence[str]) -> dict[str, Any]:
        return self._collect_responses(self._request_hellos(names))

    def _request_hellos(self, names: Sequence[str]) -> dict[str, Any]:
        handles = {name: self._handle(name) for name in names}
        return {
            name: handle.hello.remote() for name, handle in handles.items() if handle is not None
        }

    def _collect_responses(self, requested: Mapping[str, Any]) -> dict[str, Any]:
        return dict(self._answers(requested))

    def _answers(self, requested: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """As they come; whoever says nothing in time is left out."""
        import ray
        from ray.exceptions import RayError

        names = {ref: name for name, ref in requested.items()}
        until_s = self._clock.monotonic_s() + _CALL_TIMEOUT_S
        while names:
            left_s = max(until_s - self._clock.monotonic_s(), 0.0)
            done, _ = ray.wait([*names], num_returns=1, timeout=left_s)
            if not done:
                return
            name = names.pop(done[0])
            with suppress(RayError):
                yield name, ray.get(done[0])

    def _handle(self, name: str) -> Any:
        import ray

        try:
            return ray.get_actor(member_name(JOB, name), namespace=NAMESPACE)
        except ValueError:
            return None


def _generation(server: ShardServerStatus) -> int:
    return 0 if server.cursor is None else server.cursor.generation


def _pid_and_node(_: Any) -> tuple[int, str]:
    import ray

    return os.getpid(), ray.get_runtime_context().get_node_id()


def _partition_owners(coordinator: Any) -> dict[str, int]:
    running = coordinator._startup.running
    return {} if running is None else running.coordinator.job.ownership.partition_owners()
