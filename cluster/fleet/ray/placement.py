"""Reserve and release the Ray placement groups of a job's processes.

A placement group is a named reservation of *bundles*, and a bundle holds the resources of one process on one machine.
The coordinator and each other process have their own group. Copies that must be apart first request one group
together, which pin_requests() then splits.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import groupby, takewhile
from typing import TYPE_CHECKING, Any

import ray
from ray.util.placement_group import (
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)

from trilith.base.clock import SystemClock
from trilith.cluster.errors import ClusterTooSmallError
from trilith.cluster.fleet.ray.internals import free_resources_by_node, node_preference_options
from trilith.cluster.fleet.ray.names import (
    belongs_to_job,
    coordinator_name,
    instance_name,
    member_name,
    parse_group_name,
    replica_group_name,
)
from trilith.cluster.fleet.ray.probe import node_name
from trilith.cluster.fleet.ray.reservations import (
    STRICT_STRATEGY,
    all_reservations,
    are_copies,
    bundle_member,
    group_name,
    live_groups,
    member_number,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ray.util.placement_group import PlacementGroup

    from trilith.base.clock import Clock
    from trilith.job.schema.operator_sections import Apart, ClusterSection, ResourcesSection

_STRATEGY: dict[Apart, str] = {"required": STRICT_STRATEGY, "preferred": "SPREAD"}
# Ray gives each machine this label.
_NODE_LABEL = "ray.io/node-id"
# Ray rejects an empty bundle.
_NEXT_TO_NOTHING = {"CPU": 0.001}
_NOTIFY_AFTER_S = 2.0
_ROUND_S = 0.5
_REMOVAL_TIMEOUT_S = 10.0
_PREFERRED_NODE_WAIT_S = 2.0
_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class PlacementRequest:
    """A placement group to request, with one bundle per process. `what` names the processes in messages.

    needs: The resources of each process.
    apart: Whether separate machines for the processes are "required" or only "preferred".
    preferred_node: The ID of the machine that gets all bundles if it has the capacity. It overrides `apart`.
    avoided_nodes: The IDs of the machines that must get no bundle, because they have copies of these processes.
    pinned_node: The ID of the only machine that may get the bundles.
    """

    name: str
    what: str
    needs: ResourcesSection
    processes: int
    apart: Apart
    preferred_node: str | None = None
    avoided_nodes: frozenset[str] = frozenset()
    pinned_node: str | None = None

    @property
    def bundles(self) -> list[dict[str, float]]:
        return [self.needs.to_ray_bundle() or dict(_NEXT_TO_NOTHING) for _ in range(self.processes)]

    def __str__(self) -> str:
        suffix = " each" if self.processes > 1 else ""
        has_copies = self.processes > 1 or self.avoided_nodes
        apart = ", on separate machines" if self.apart == "required" and has_copies else ""
        return f"{self.what}: {self.processes} × {format_resources(self.needs.to_ray_bundle())}{suffix}{apart}"


def coordinator_placement(job: str, plan: ClusterSection) -> PlacementRequest:
    """Return the coordinator's placement group request. It prefers this machine, for loopback access."""
    here = ray.get_runtime_context().get_node_id()
    needs = plan.resources.coordinator
    return PlacementRequest(
        coordinator_name(job),
        "the coordinator",
        needs,
        processes=1,
        apart="preferred",
        preferred_node=here,
    )


def shard_placements(job: str, plan: ClusterSection, shard: int) -> list[PlacementRequest]:
    """Return one request per instance of a shard, or one for all if they must be apart."""
    names = [group_name(job, instance_name(shard, number)) for number in range(1 + plan.standbys)]
    what = f"shard {shard}" + (" and its standby" if plan.standbys else "")
    apart = plan.standby_apart if plan.standbys else "preferred"
    return _copies_placements(names, what, plan.resources.shard, apart)


def job_placements(
    job: str, plan: ClusterSection, kept: Mapping[str, int] | None = None
) -> list[PlacementRequest]:
    """Return the Ray placement groups to request for a job's shards, workers and replicas.

    `plan.replicas` must be set. Replicas in `kept`, the result of replica_groups(), need no new group.
    """
    requests = [
        request for shard in range(plan.shards) for request in shard_placements(job, plan, shard)
    ]
    return requests + worker_placements(job, plan) + replica_placements(job, plan, kept or {})


def worker_placements(job: str, plan: ClusterSection) -> list[PlacementRequest]:
    """Return one placement group request per worker, because Ray cannot release a part of a group."""
    names = (member_name(job, f"worker-{number}") for number in range(plan.workers))
    needs = plan.resources.worker
    return [
        PlacementRequest(name, "workers", needs, processes=1, apart="preferred") for name in names
    ]


def replica_placements(
    job: str, plan: ClusterSection, kept: Mapping[str, int]
) -> list[PlacementRequest]:
    """Return one request per replica beyond `kept`, or one for all if they must be apart."""
    first = max((number + 1 for number in kept.values()), default=0)
    names = [replica_group_name(job, number) for number in range(first, plan.replicas or 0)]
    what = "more replicas" if first else "replicas"
    requests = _copies_placements(names, what, plan.resources.replica, plan.replicas_apart)
    if not kept or plan.replicas_apart == "preferred":
        return requests
    occupied = frozenset(node for group, _, node in bundle_nodes(job) if group in kept)
    return [replace(request, avoided_nodes=occupied) for request in requests]


def _copies_placements(
    names: Sequence[str], what: str, needs: ResourcesSection, apart: Apart
) -> list[PlacementRequest]:
    if names and apart == "required":  # Ray and its autoscaler guarantee this only within one group
        return [PlacementRequest(names[0], what, needs, processes=len(names), apart="required")]
    return [PlacementRequest(name, what, needs, processes=1, apart="preferred") for name in names]


def missing_placements(
    job: str, requests: Sequence[PlacementRequest], held: Mapping[str, Sequence[str]]
) -> list[PlacementRequest]:
    """Reduce requests to the members that have no reservation yet.

    held: The IDs of the machines of each member that has a reservation, with "" for a pending one.
    """
    missing = []
    for request in requests:
        members = _members(job, request)
        unreserved = [member for member in members if member not in held]
        if not unreserved:
            continue
        if request.apart == "preferred":
            missing.append(request)
            continue

        copies = [member for member in held if are_copies(unreserved[0], member)]
        occupied = {node for member in copies for node in held[member] if node}
        # The bundles of a group are for consecutive members. If there is a gap, the fleet reserves those after it.
        following = members[members.index(unreserved[0]) :]
        consecutive = list(takewhile(lambda member: member not in held, following))
        missing.append(
            replace(
                request,
                name=_sibling_group(job, request, consecutive[0]),
                processes=len(consecutive),
                avoided_nodes=request.avoided_nodes | occupied,
            )
        )
    return missing


def pin_requests(
    job: str, request: PlacementRequest, nodes: Sequence[str]
) -> list[PlacementRequest]:
    """Split a request for copies that must be apart into one per process, each pinned to the machine that it has got.

    A group of its own lets a process move or stop without the others. If such a group lost its machine and were not
    pinned, Ray could put it beside a copy. The coordinator therefore chooses its next machine.
    """
    return [
        replace(
            request,
            name=_sibling_group(job, request, member),
            processes=1,
            avoided_nodes=frozenset(),
            pinned_node=node,
        )
        for member, node in zip(_members(job, request), nodes, strict=True)
    ]


def _members(job: str, request: PlacementRequest) -> list[str]:
    """Return the members that a request's bundles are for. A group of no member stands for itself."""
    bundles = range(request.processes)
    return [bundle_member(job, request.name, bundle) or request.name for bundle in bundles]


def _sibling_group(job: str, request: PlacementRequest, member: str) -> str:
    """Return the name of a member's own group, with the move number of `request`."""
    name = parse_group_name(job, request.name)
    return group_name(job, member, 0 if name is None else name.move)


def merge_requests(requests: Sequence[PlacementRequest]) -> list[PlacementRequest]:
    """Merge consecutive requests for the same kind of process, for messages."""
    merged = []
    for _, consecutive in groupby(requests, key=lambda request: request.what):
        same_kind = list(consecutive)
        processes = sum(request.processes for request in same_kind)
        merged.append(replace(same_kind[0], processes=processes))
    return merged


def replica_groups(job: str) -> dict[str, int]:
    """Return the number of the replica in each of the job's replica groups, by the group's name."""
    return {
        reservation.group: member_number(member)
        for member, reservations in all_reservations(job).items()
        for reservation in reservations
        if member.startswith("replica-")
    }


def bundle_nodes(job: str) -> list[tuple[str, int, str]]:
    """Return the group's name, the index and the node ID of each reserved bundle of a job."""
    return [
        (group["name"], bundle, node)
        for group in live_groups()
        if belongs_to_job(job, group["name"])
        for bundle, node in group["bundles_to_node_id"].items()
        if node  # a pending bundle has none
    ]


def matches_existing_group(request: PlacementRequest) -> bool:
    """Return False if a placement group with this name exists but has different resources or strategy."""
    for group in live_groups():
        if group["name"] == request.name:
            is_strictly_apart = group["strategy"] == _STRATEGY["required"]
            must_be_apart = request.apart == "required"
            if group["bundles"][0] != request.bundles[0] or is_strictly_apart != must_be_apart:
                return False
    return True


def has_group(name: str) -> bool:
    """Return whether a placement group of this name exists, even if it is still pending."""
    return name in _all_group_names()


def reserve_groups(
    requests: Sequence[PlacementRequest],
    timeout_s: float,
    notify: Callable[[str], None],
    clock: Clock | None = None,
    *,
    num_cpus: float | None = None,
    on_wait: Callable[[Sequence[PlacementRequest]], None] | None = None,
) -> None:
    """Create the missing placement groups and wait for them, all or nothing. Raises ClusterTooSmallError.

    `num_cpus` is the job's total CPU count, for the error message. `on_wait` is called repeatedly with the
    pending groups, and may raise to end the wait.
    """
    clock = clock or SystemClock()
    existing = _all_group_names()
    groups: list[tuple[PlacementRequest, PlacementGroup]] = []
    if requests and requests[0].preferred_node is not None:
        _wait_for_preferred_node(requests[0], clock)

    try:
        for request in requests:
            if request.name not in existing:
                group = create_group(request)
                groups.append((request, group))
        _wait_for_groups(groups, timeout_s, notify, clock, num_cpus, on_wait)
    except BaseException:
        for _, group in groups:
            remove_placement_group(group)
        raise


def create_group(request: PlacementRequest) -> PlacementGroup:
    """Create a placement group without waiting for it."""
    return placement_group(
        request.bundles,
        name=request.name,
        lifetime="detached",
        **_strategy_options(request),
        **_selector_options(request),
    )


def wait_for_node(name: str, timeout_s: float) -> str | None:
    """Return the ID of the machine of a group with one bundle, or None if it has none within the timeout."""
    with suppress(ValueError):  # the group does not exist
        if _wait_until_placed(get_placement_group(name), timeout_s):
            return group_node_id(name) or None
    return None


def _wait_until_placed(group: PlacementGroup, timeout_s: float) -> bool:
    """Return whether a group has its machines within the timeout."""
    # The timeout also covers the call to Ray's head, so a busy head never confirms a short wait.
    return bool(group.wait(timeout_s)) or placement_group_table(group)["state"] == "CREATED"


def _wait_for_preferred_node(request: PlacementRequest, clock: Clock) -> None:
    """Wait briefly for capacity on the preferred machine, because Ray reports freed resources with a delay."""
    until_s = clock.monotonic_s() + _PREFERRED_NODE_WAIT_S
    pause = threading.Event()
    while clock.monotonic_s() < until_s:
        if request.preferred_node in _nodes_with_capacity(request.bundles[0]):
            return
        pause.wait(_POLL_S)


def _nodes_with_capacity(bundle: Mapping[str, float]) -> list[str]:
    """Return the IDs of the machines on which these resources are free."""
    nodes = free_resources_by_node().items()
    return [
        node
        for node, free in nodes
        if all(free.get(name, 0.0) >= amount for name, amount in bundle.items())
    ]


def _strategy_options(request: PlacementRequest) -> dict[str, Any]:
    if request.preferred_node is None:
        return {"strategy": _STRATEGY[request.apart]}
    return {"strategy": "STRICT_PACK", **node_preference_options(request.preferred_node)}


def _selector_options(request: PlacementRequest) -> dict[str, Any]:
    if request.pinned_node is not None:
        selector = request.pinned_node
    elif request.avoided_nodes:
        selector = f"!in({','.join(sorted(request.avoided_nodes))})"
    else:
        return {}
    return {"bundle_label_selector": [{_NODE_LABEL: selector}] * request.processes}


def _wait_for_groups(
    groups: Sequence[tuple[PlacementRequest, PlacementGroup]],
    timeout_s: float,
    notify: Callable[[str], None],
    clock: Clock,
    num_cpus: float | None,
    on_wait: Callable[[Sequence[PlacementRequest]], None] | None,
) -> None:
    """Wait until Ray has placed all groups. Raises ClusterTooSmallError after `timeout_s`."""
    began_s = clock.monotonic_s()
    waiting = list(groups)
    reported = False
    while waiting:
        waited_s = clock.monotonic_s() - began_s
        missing = merge_requests([request for request, _ in waiting])
        if waited_s >= timeout_s:
            wanted = [str(request) for request in missing]
            raise ClusterTooSmallError(timeout_s, wanted, free_resources(), num_cpus)

        if waited_s >= _NOTIFY_AFTER_S and not reported:
            reported = True
            names = ", ".join(request.what for request in missing)
            notify(f"waiting up to {timeout_s:g} s for resources for {names}")
        if on_wait is not None:
            on_wait(missing)

        # Wait for the groups in order.
        _, first_group = waiting[0]
        if _wait_until_placed(first_group, min(_ROUND_S, timeout_s - waited_s)):
            waiting.pop(0)


def group_node_id(name: str) -> str:
    """Return the ID of the node that holds a placement group's first bundle. Raises ValueError."""
    node_id: str = placement_group_table(get_placement_group(name))["bundles_to_node_id"][0]
    return node_id


def release_groups(job: str, names: Sequence[str] | None = None) -> None:
    """Remove the named placement groups of a job, or all of them."""
    for name in _all_group_names():
        if belongs_to_job(job, name) and (names is None or name in names):
            with suppress(ValueError):
                remove_placement_group(get_placement_group(name))


def wait_until_released(names: Sequence[str], clock: Clock) -> bool:
    """Wait until Ray has removed the named placement groups. Return False on timeout."""
    until_s = clock.monotonic_s() + _REMOVAL_TIMEOUT_S
    pause = threading.Event()
    while _all_group_names().intersection(names):
        if clock.monotonic_s() >= until_s:
            return False
        pause.wait(_POLL_S)  # Ray has no event for this
    return True


def job_groups(job: str) -> list[str]:
    return sorted(name for name in _all_group_names() if belongs_to_job(job, name))


def free_resources() -> list[str]:
    """Describe each machine's free resources, one line per machine."""
    free = free_resources_by_node()
    return sorted(
        f"{node_name(node)} has {format_resources(free.get(node['NodeID'], {}))}"
        for node in ray.nodes()
        if node["Alive"]
    )


def format_resources(resources: Mapping[str, float]) -> str:
    """Format resources as in "2 CPU, 1.5 GiB", without those that Ray defines for its own bookkeeping."""
    parts = []
    for name, amount in sorted(resources.items()):
        if name.startswith(("node:", "object_store_memory", "bundle_group")) or "_group_" in name:
            continue
        if name == "memory":
            parts.append(f"{amount / (1 << 30):.1f} GiB")
        else:
            parts.append(f"{amount:g} {name}")
    return ", ".join(parts) or "nothing"


def _all_group_names() -> set[str]:
    return {group["name"] for group in live_groups() if group["name"]}
