"""The machines of a cluster as something that loses power: all processes of one end at once."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.conditions import until
from tests.ray_cluster import add_machine
from trilith.cluster.fleet.ray.names import NAMESPACE, member_name

if TYPE_CHECKING:
    from ray.cluster_utils import Cluster

# How many a cluster of tests has, its head among them.
MACHINES = 3


class Machines:
    """Those of a cluster, but for its head, which is never lost."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def missing(self) -> int:
        """How many there should be more."""
        alive = [node for node in self._cluster.global_state.node_table() if node["Alive"]]
        return max(0, MACHINES - len(alive))

    def unplaced_groups(self) -> list[str]:
        """The placement groups that Ray has not found room for, wholly or in part."""
        from ray.util.placement_group import placement_group_table

        groups = placement_group_table().values()
        waiting = [group for group in groups if group["state"] in ("PENDING", "RESCHEDULING")]
        return sorted(f"{group['name']} ({group['state'].lower()})" for group in waiting)

    def ids(self) -> list[str]:
        """The Ray ids of those that may be lost, in the order they came."""
        return [found for node in self._nodes() if (found := self._id_of(node)) is not None]

    def kill_machine(self, node_id: str) -> None:
        """Kill its raylet and everything below that, with -9."""
        node = next(node for node in self._nodes() if self._id_of(node) == node_id)
        roots = [info.process.pid for infos in node.all_processes.values() for info in infos]
        for pid in [*roots, *(below for root in roots for below in descendants(root))]:
            kill(pid)
        self._cluster.remove_node(node, allow_graceful=False)

    def replace_missing(self, *, but: int = 0) -> None:
        """Have new ones come for those that are missing, but for so many; returns once they are part of the cluster."""
        for _ in range(self.missing() - but):
            add_machine(self._cluster)

    def _nodes(self) -> list[Any]:
        return sorted(self._cluster.worker_nodes, key=lambda node: node.raylet_socket_name)

    def _id_of(self, node: Any) -> str | None:
        import ray

        for node_info in ray.nodes():
            if node_info["Alive"] and node_info["RayletSocketName"] == node.raylet_socket_name:
                return str(node_info["NodeID"])
        return None


def pid_of(job: str, member: str) -> int:
    """The process of a member, once it answers."""
    import ray
    from ray.exceptions import GetTimeoutError, RayError

    found: list[Any] = []

    def answers() -> bool:
        with suppress(GetTimeoutError, RayError, ValueError):
            actor = ray.get_actor(member_name(job, member), namespace=NAMESPACE)
            found.append(ray.get(actor.hello.remote(), timeout=1.0))
        return bool(found)

    until(answers, f"{member} to answer")
    pid: int = found[0].pid
    return pid


def kill(pid: int) -> None:
    """With -9. A process that has ended by itself meanwhile is as dead."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def hang(pid: int) -> None:
    """Have a process stand still, as one does whose disk or memory does not answer."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)


def wake(pid: int) -> None:
    """Have a process go on, if it is still there."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


def descendants(pid: int) -> list[int]:
    """All processes below one, as they are now."""
    found: list[int] = []
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # it has ended
                for child in (thread / "children").read_text().split():
                    found += [int(child), *descendants(int(child))]
    return found
