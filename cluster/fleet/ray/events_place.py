"""Find the cluster machine whose disk holds a job's event streams.

The events actor is pinned to that machine, because on another machine it would start new streams.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import GetTimeoutError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.rpc.addresses import host_of, is_loopback, join_host_port
from trilith.cluster.errors import ClusterTooSmallError, RunError
from trilith.cluster.fleet.ray.events_actor import has_run_token
from trilith.cluster.fleet.ray.internals import draining_nodes, usable_nodes
from trilith.cluster.fleet.ray.placement import format_resources, free_resources
from trilith.cluster.fleet.ray.probe import PROBE_S, first_line, node_name

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.plan import JobConfig
    from trilith.job.schema.operator_sections import ResourcesSection

_ANY_ADDRESS = ("0.0.0.0", "::")  # noqa: S104  # compared, not bound


class MachineGoneError(ValueError):
    """The machine that stores a job's event streams has left the cluster."""

    def __init__(self, machine: str) -> None:
        super().__init__(
            f"{machine}, which holds the job's streams, has left the cluster; serving continues, but no "
            "events are accepted or trained on until it rejoins, or you move the streams and repeat the command"
        )


@dataclass(frozen=True, slots=True)
class EventsPlace:
    """The location of the events service.

    machine: The machine's name and address, which survive a restart.
    address: The service's host:port for the job's processes, or None if the machine only runs the joiner.
    ip: The machine's address. token: A random string with which the run marks the folder of its streams.
    """

    machine: str
    address: str | None
    ip: str
    token: str

    def check_reachable(self, machine: str, ip: str) -> None:
        """Raise RunError if a machine cannot connect to the service, because it listens on loopback."""
        if self.address is not None and is_loopback(host_of(self.address)) and ip != self.ip:
            raise RunError(
                f"events.listen is {self.address}, which is reachable only from {self.machine}, but the "
                f"job's processes may run on {machine}; listen on 0.0.0.0 and set events.tokens"
            )

    def node_id(self) -> str:
        """Return the machine's current Ray node ID. Raises MachineGoneError."""
        for node in _live_nodes():
            if node_name(node) == self.machine:
                return str(node["NodeID"])
        raise MachineGoneError(self.machine)

    def has_moved(self, plan: JobConfig) -> bool:
        """Return whether the machine has left the cluster, and another one has the streams of this run."""
        if self.machine in map(node_name, _live_nodes()):
            return False
        nodes = usable_nodes()
        has_token = _call_on_nodes(nodes, has_run_token, plan, PROBE_S, plan.name, self.token)
        return any(has_token.values())


def choose_events_location(plan: JobConfig, timeout_s: float) -> EventsPlace:
    """Choose the events service's machine: the one that stores the event streams, or any with capacity.

    Raises ClusterTooSmallError, or RunError if the machine cannot run the service or would be unreachable.
    """
    needs = plan.cluster.resources.events
    here = ray.get_runtime_context().get_node_id()
    chosen = _find_node_with_streams(plan, here, timeout_s)
    chosen = chosen or _find_node_with_capacity(needs, here, timeout_s)
    [node] = [node for node in _live_nodes() if node["NodeID"] == chosen]

    offered = node["Resources"]
    if any(offered.get(name, 0.0) < amount for name, amount in needs.to_ray_bundle().items()):
        raise RunError(
            f"{node_name(node)} holds the job's streams in {plan.streams}, but lacks the resources for "
            f"the events service ({format_resources(needs.to_ray_bundle())}); lower cluster.resources.events, or "
            "move the folder to another machine"
        )

    ip = node["NodeManagerAddress"]
    place = EventsPlace(node_name(node), _events_address(plan.events, ip), ip, secrets.token_hex(8))
    for other in _live_nodes():
        place.check_reachable(node_name(other), other["NodeManagerAddress"])
    return place


def _find_node_with_streams(plan: JobConfig, here: str, timeout_s: float) -> str | None:
    """Return the machine that has the job's streams, or None if they do not exist. Raises RunError."""
    written_s = _call_on_nodes(usable_nodes(), _last_write_s, plan, max(timeout_s, PROBE_S))
    holder = last_written_node(written_s, here)

    # Ray starts no task on a draining machine, so the streams may be there.
    draining = draining_nodes()
    unchecked = [node_name(node) for node in _live_nodes() if node["NodeID"] in draining]
    if holder is None and unchecked:
        raise RunError(
            f"{unchecked[0]} is draining, and no other machine has the job's streams in {plan.streams}; "
            "if it has them, copy them to another machine, and otherwise try again when it has ended"
        )
    return holder


def last_written_node(written_s: Mapping[str, float | None], here: str) -> str | None:
    """Return the machine whose streams were written last, preferring this one, or None if none has any.

    Older streams on other machines are copies or leftovers.
    written_s: The time of the last write by node ID, or None for a node without streams. here: This node's ID.
    """
    times_s = {node: at_s for node, at_s in written_s.items() if at_s is not None}
    return max(times_s, key=lambda node: (times_s[node], node == here), default=None)


def _events_address(events: EventsServiceSection | None, ip: str) -> str | None:
    if events is None:
        return None
    if host_of(events.listen) in _ANY_ADDRESS:
        return join_host_port(ip, int(events.listen.rpartition(":")[2]))
    return events.listen


def _live_nodes() -> list[Mapping[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]


def _call_on_nodes(
    nodes: Sequence[Mapping[str, Any]], function: Any, plan: JobConfig, timeout_s: float, *args: str
) -> dict[str, Any]:
    """Call `function(folder, *args)` on each node, and return the results by node ID. Raises RunError.

    `folder` is the folder of the job's streams.
    """
    folder = str(plan.streams)
    task = ray.remote(num_cpus=0, max_retries=0)(function)
    requested = [
        task.options(
            scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        ).remote(folder, *args)
        for node in nodes
    ]
    try:
        answers = ray.get(requested, timeout=timeout_s)
    except (RayError, GetTimeoutError) as error:
        raise RunError(
            f"could not check every machine of the cluster for {folder}: {first_line(error)}"
        ) from error
    return {node["NodeID"]: result for node, result in zip(nodes, answers, strict=True)}


def _last_write_s(folder: str) -> float | None:
    times_s = [path.stat().st_mtime for path in Path(folder).rglob("*") if path.is_file()]
    return max(times_s, default=None)


def _find_node_with_capacity(needs: ResourcesSection, here: str, timeout_s: float) -> str:
    """Return the ID of a node with these resources free, waiting for an autoscaler if necessary."""
    request = ray.remote(max_retries=0)(_current_node_id).options(
        num_cpus=needs.num_cpus,
        memory=needs.memory_bytes,
        resources=dict(needs.custom) or None,
        scheduling_strategy=NodeAffinitySchedulingStrategy(here, soft=True),
    )
    response = request.remote()
    try:
        node_id: str = ray.get(response, timeout=timeout_s)
    except GetTimeoutError as error:
        ray.cancel(response, force=True)
        wanted = f"events service: {format_resources(needs.to_ray_bundle())}"
        raise ClusterTooSmallError(timeout_s, [wanted], free_resources()) from error
    return node_id


def _current_node_id() -> str:
    node_id: str = ray.get_runtime_context().get_node_id()
    return node_id
