"""Decide which placement groups a new run inherits from the run that it replaces, and where its processes load.

A member whose resources are unchanged loads in its predecessor's bundle. Any other member loads on the machine where its
bundle will be, once the old run has freed its resources. A deploy therefore needs no capacity for two runs.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.cluster.fleet.ray.capacity import free_if_groups_released
from trilith.cluster.fleet.ray.internals import draining_nodes
from trilith.cluster.fleet.ray.names import coordinator_name, parse_group_first_replica
from trilith.cluster.fleet.ray.placement import job_groups, job_placements, missing_placements
from trilith.cluster.fleet.ray.reservations import bundle_member, current_reservations, live_groups
from trilith.cluster.fleet.ray.spreading import Spreader

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.fleet.ray.placement import PlacementRequest
    from trilith.cluster.fleet.ray.reservations import Reservation
    from trilith.job.plan import JobConfig


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The places of a new run's shards, workers and replicas. A member that has none starts after the old run has stopped.

    kept: The reservation of each member that has one which suits it.
    expected_nodes: For other members, the ID of the machine on which their reservation is expected.
    steered: The groups to reserve first once the old run has stopped, each with its expected machine.
    keeps_replica_groups: Whether old replicas serve. Their groups then stay, even if the resources have changed.
    """

    kept: Mapping[str, Reservation]
    expected_nodes: Mapping[str, str] = field(default_factory=dict)
    steered: Sequence[PlacementRequest] = ()
    keeps_replica_groups: bool = False

    def unused_groups(self, job: str) -> list[str]:
        """Return the groups of shards, workers and replicas that the new run and the old replicas do not need."""
        used = {coordinator_name(job), *(reservation.group for reservation in self.kept.values())}
        unused = [name for name in job_groups(job) if name not in used]
        if not self.keeps_replica_groups:
            return unused
        return [name for name in unused if parse_group_first_replica(job, name) is None]


def wanted_members(plan: JobConfig) -> dict[str, PlacementRequest]:
    """Return the request for the resources of each shard instance, worker and replica that a run starts with."""
    return {
        member: request
        for request in job_placements(plan.name, plan.cluster)
        for bundle in range(request.processes)
        if (member := bundle_member(plan.name, request.name, bundle)) is not None
    }


def plan_inheritance(plan: JobConfig, *, keeps_replica_groups: bool) -> Inheritance:
    """Plan the places of a new run's members, without changing anything."""
    held = current_reservations(plan.name)
    replicas = {member: held[member] for member in held if member.startswith("replica-")}
    fixed = replicas if keeps_replica_groups else {}
    suitable = _suitable_reservations(wanted_members(plan), held)
    keep_most = Inheritance(suitable | fixed, keeps_replica_groups=keeps_replica_groups)

    # The unchanged groups may be in the way of a larger process. In that case, all of them are placed anew.
    for attempt in (keep_most, replace(keep_most, kept=fixed)):
        places = _place_others(plan, attempt, held)
        if places is not None:
            return places
    return keep_most  # the other members must wait for the cluster's autoscaler


def added_requests(plan: JobConfig) -> list[PlacementRequest]:
    """Return the requests for the members that have no reservation in the old run."""
    return _missing_requests(plan, current_reservations(plan.name))


def _missing_requests(plan: JobConfig, held: Mapping[str, Reservation]) -> list[PlacementRequest]:
    nodes = {member: [reservation.node] for member, reservation in held.items()}
    return missing_placements(plan.name, job_placements(plan.name, plan.cluster), nodes)


def _suitable_reservations(
    wanted: Mapping[str, PlacementRequest], held: Mapping[str, Reservation]
) -> dict[str, Reservation]:
    """Return the reservations that have a lasting machine, and are what a new run would request."""
    bundles = {group["name"]: group["bundles"] for group in live_groups()}
    draining = draining_nodes()

    def is_suitable(reservation: Reservation) -> bool:
        request = wanted.get(reservation.member)
        if request is None or reservation.group not in bundles:
            return False
        has_machine = bool(reservation.node) and reservation.node not in draining
        has_resources = bundles[reservation.group][0] == request.bundles[0]
        has_strategy = reservation.is_strict == (request.apart == "required")
        return has_machine and has_resources and has_strategy

    return {member: reservation for member, reservation in held.items() if is_suitable(reservation)}


def _place_others(
    plan: JobConfig, places: Inheritance, held: Mapping[str, Reservation]
) -> Inheritance | None:
    """Add the machines of the members that keep no reservation. Return None if those members do not fit."""
    job = plan.name
    released = places.unused_groups(job)
    spreader = Spreader(job, plan.serve.parts)
    layout = spreader.layout(
        _missing_requests(plan, places.kept),
        free_if_groups_released(released),
        spreader.placed_processes(but=released),
    )
    if layout is None:
        return None

    # Ray chooses the machines of copies that must be apart. They most likely stay where they are.
    nodes = {member: reservation.node for member, reservation in held.items()}
    steered = []
    for request in layout.rooms:
        member = bundle_member(job, request.name, 0)
        if member is not None and request.preferred_node is not None:
            nodes[member] = request.preferred_node
            steered.append(request)

    draining = draining_nodes()
    expected_nodes = {}
    for member, request in wanted_members(plan).items():
        node = nodes.get(member)
        needs_bundle = "GPU" in request.bundles[0]  # Ray assigns a GPU only within a bundle
        if member not in places.kept and node and node not in draining and not needs_bundle:
            expected_nodes[member] = node
    return replace(places, expected_nodes=expected_nodes, steered=steered)
