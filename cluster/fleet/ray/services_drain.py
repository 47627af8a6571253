"""Read Ray's drain notices, and apply them to the actors outside the placement groups, such as the coordinator."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import ray

from trilith.cluster.coordinator.mover import Departure
from trilith.cluster.fleet.ray.actors import kill_actor
from trilith.cluster.fleet.ray.departures import Notice
from trilith.cluster.fleet.ray.events_place import MachineGoneError
from trilith.cluster.fleet.ray.internals import draining_nodes
from trilith.cluster.fleet.ray.names import member_name
from trilith.cluster.fleet.ray.placement import (
    coordinator_placement,
    create_group,
    group_node_id,
    release_groups,
    wait_until_released,
)
from trilith.cluster.fleet.ray.probe import node_name

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.job.schema.operator_sections import ClusterSection

_EVENTS_OBSTACLE = (
    "its streams are on that machine's disk. Clients buffer their events while it is down. Mount the disk "
    "with events.path on another machine and repeat the command, or keep the streams in Kafka"
)
_RESERVED_OBSTACLE = (
    "its memory and custom resources tie it to its reservation. Ray restarts it when the machine ends, and "
    "training and serving continue meanwhile"
)


def draining_notices() -> dict[str, Notice]:
    """Return the notice of each live machine that Ray is draining, by node ID."""
    deadlines_us = draining_nodes()
    if not deadlines_us:
        return {}
    return {
        node["NodeID"]: Notice(f"Ray is draining {node_name(node)}", deadlines_us[node["NodeID"]])
        for node in ray.nodes()
        if node["Alive"] and node["NodeID"] in deadlines_us
    }


class ServicesDrain:
    """Handles drain notices for the coordinator, which must be the calling actor, and for the events service."""

    def __init__(
        self, job: str, plan: ClusterSection, events: EventsPlace | None, clock: Clock
    ) -> None:
        self._job = job
        self._plan = plan
        self._events = events
        self._clock = clock

    def poll(self, draining: Mapping[str, Notice], *, may_move: bool) -> list[Departure]:
        """Return the services on draining machines, and remove what else the job has left there."""
        if not draining:
            return []
        departures = []
        notice = draining.get(self._events_node())
        if notice is not None:
            departures.append(
                Departure("the events service", "events", 0, *notice, obstacle=_EVENTS_OBSTACLE)
            )

        notice = draining.get(ray.get_runtime_context().get_node_id())
        if notice is not None:
            obstacle = self._coordinator_obstacle(draining, may_move=may_move)
            departures.append(
                Departure("the coordinator", "coordinator", 0, *notice, obstacle=obstacle)
            )
        elif may_move:
            self._move_coordinator_group(draining)

        # Processes choose another machine's witness from now on. See sharing.SharedPaths.
        for node in draining:
            kill_actor(member_name(self._job, f"witness-{node[:8]}"))
        return departures

    def move_coordinator(self) -> None:
        """Kill this process. Ray restarts the actor, and starts nothing on a draining machine."""
        ray.kill(ray.get_runtime_context().current_actor, no_restart=False)

    def _events_node(self) -> str:
        with suppress(MachineGoneError):
            return "" if self._events is None else self._events.node_id()
        return ""

    def _coordinator_obstacle(
        self, draining: Mapping[str, Notice], *, may_move: bool
    ) -> str | None:
        needs = self._plan.resources.coordinator
        if needs.memory_bytes or needs.custom:
            return _RESERVED_OBSTACLE
        if not may_move:
            return "a new run is replacing it"
        if all(node["NodeID"] in draining for node in ray.nodes() if node["Alive"]):
            return "the cluster has no other machine; add one"
        return None

    def _move_coordinator_group(self, draining: Mapping[str, Notice]) -> None:
        """Reserve the coordinator's CPUs again if they are on a draining machine. It runs outside that group."""
        request = coordinator_placement(self._job, self._plan)
        with suppress(ValueError):  # a predecessor has died between the two steps below
            if group_node_id(request.name) not in draining:
                return
        release_groups(self._job, [request.name])
        wait_until_released([request.name], self._clock)
        create_group(request)
