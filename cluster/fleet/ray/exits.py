"""Find out from Ray's records why the process of an actor has exited."""

from __future__ import annotations

from typing import TYPE_CHECKING

import ray

from trilith.cluster.fleet.ray.internals import ActorProcess, recorded_exits
from trilith.cluster.fleet.ray.probe import node_name

if TYPE_CHECKING:
    from collections.abc import Collection


def exit_causes(processes: Collection[ActorProcess]) -> dict[ActorProcess, str]:
    """Return why each of these processes has exited, if Ray has recorded that yet."""
    nodes = {node["NodeID"]: node for node in ray.nodes()}
    exits = recorded_exits()
    causes: dict[ActorProcess, str] = {}
    for process in processes:
        node = nodes.get(process.node_id)
        (kind, detail) = exits.get(process, ("", ""))
        machine = "its machine" if node is None else node_name(node)
        if kind == "NODE_OUT_OF_MEMORY":
            causes[process] = (
                f"Ray killed it because {machine} ran out of memory; add memory, or lower train.memory"
            )
        elif node is None or not node["Alive"]:
            causes[process] = f"{machine} has left the cluster"
        elif kind == "SYSTEM_ERROR":
            causes[process] = f"it was killed or has crashed; see dmesg and Ray's logs on {machine}"
        elif kind:
            causes[process] = detail.strip().partition("\n")[0] or kind
    return causes
