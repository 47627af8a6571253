"""Where the streams of a job are: one machine of the cluster, whose disk has their folder.

The actor of the events service runs there and nowhere else, since another machine would begin new streams.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import GetTimeoutError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.rpc.addresses import host_of, is_loopback, joined
from trilith.cluster.errors import ClusterTooSmallError, RunError
from trilith.cluster.fleet.ray.placement import free_resources, resources_text
from trilith.cluster.fleet.ray.probe import first_line, node_name

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.operator_sections import NeedsSection
    from trilith.job.plan import Plan

_ASK_S = 30.0
_ANY_ADDRESS = ("0.0.0.0", "::")  # noqa: S104  # compared, not bound


class MachineGoneError(ValueError):
    """The machine with a job's streams does not belong to the cluster at present."""

    def __init__(self, machine: str) -> None:
        super().__init__(
            f"{machine} is gone, which has the job's streams: no events are taken and nothing new is learned until "
            "it belongs to the cluster again; what was learned is served on"
        )


@dataclass(frozen=True, slots=True)
class EventsPlace:
    """machine: its name and address, which stay when it is started again. address: host:port of the events
    service for the job's processes; None: there is none, and the machine only joins.
    """

    machine: str
    address: str | None

    def node_id(self) -> str:
        """What Ray calls the machine at present. Raises MachineGoneError."""
        for node in _alive():
            if node_name(node) == self.machine:
                found: str = node["NodeID"]
                return found
        raise MachineGoneError(self.machine)


def find_place(plan: Plan, timeout_s: float) -> EventsPlace:
    """The machine that has the streams; where none has, one with room for the service: this one if possible.

    Raises ClusterTooSmallError where there is no room in time, RunError where the machine with the streams cannot
    run the service, or others could not reach it.
    """
    needs, here = plan.cluster.resources.events, ray.get_runtime_context().get_node_id()
    chosen = latest(_written(_alive(), str(plan.streams)), here) or _with_room(
        needs, here, timeout_s
    )
    [node] = [one for one in _alive() if one["NodeID"] == chosen]
    offered = node["Resources"]
    if any(offered.get(name, 0.0) < amount for name, amount in needs.bundle().items()):
        raise RunError(
            f"{node_name(node)} has the job's streams, in {plan.streams}, and not what the events service needs "
            f"({resources_text(needs.bundle())}): lower cluster.resources.events, or take the folder to another machine"
        )
    return EventsPlace(node_name(node), _address(plan.events, node))


def latest(written_s: Mapping[str, float | None], here: str) -> str | None:
    """The machine whose streams were written last, and this one among equals; None: no machine has any.

    written_s: by machine, when; None: it has none. What another machine has is a copy, or left of a test.
    """
    found = {node: at_s for node, at_s in written_s.items() if at_s is not None}
    return max(found, key=lambda node: (found[node], node == here), default=None)


def _address(events: EventsServiceSection | None, node: Mapping[str, Any]) -> str | None:
    if events is None:
        return None
    host = host_of(events.listen)
    if is_loopback(host) and len({one["NodeManagerAddress"] for one in _alive()}) > 1:
        raise RunError(
            f"events.listen is {events.listen}, which only {node_name(node)} reaches, and the job's processes may be "
            "on any machine: listen on 0.0.0.0, with events.tokens"
        )
    if host in _ANY_ADDRESS:
        return joined(node["NodeManagerAddress"], int(events.listen.rpartition(":")[2]))
    return events.listen


def _alive() -> list[Mapping[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]


def _written(nodes: Sequence[Mapping[str, Any]], folder: str) -> dict[str, float | None]:
    """When each machine's streams were written last, by Ray's names for machines; None: it has none."""
    ask = ray.remote(num_cpus=0, max_retries=0)(_last_write_s)
    asked = [
        ask.options(
            scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        ).remote(folder)
        for node in nodes
    ]
    try:
        answers: list[float | None] = ray.get(asked, timeout=_ASK_S)
    except (RayError, GetTimeoutError) as error:
        raise RunError(
            f"not every machine of the cluster could say whether it has {folder}: {first_line(error)}"
        ) from error
    return {node["NodeID"]: at_s for node, at_s in zip(nodes, answers, strict=True)}


def _last_write_s(folder: str) -> float | None:
    found = [path.stat().st_mtime for path in Path(folder).rglob("*") if path.is_file()]
    return max(found, default=None)


def _with_room(needs: NeedsSection, here: str, timeout_s: float) -> str:
    """A machine on which a process of such needs can run; an autoscaler may have to start it."""
    ask = ray.remote(max_retries=0)(_where).options(
        num_cpus=needs.num_cpus,
        memory=needs.memory_bytes,
        resources=dict(needs.custom) or None,
        scheduling_strategy=NodeAffinitySchedulingStrategy(here, soft=True),
    )
    answer = ask.remote()
    try:
        found: str = ray.get(answer, timeout=timeout_s)
    except GetTimeoutError as error:
        ray.cancel(answer, force=True)
        wanted = f"events service: {resources_text(needs.bundle())}"
        raise ClusterTooSmallError(timeout_s, [wanted], free_resources()) from error
    return found


def _where() -> str:
    found: str = ray.get_runtime_context().get_node_id()
    return found
