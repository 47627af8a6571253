"""Reserve and release the Ray placement groups of a job's processes.

A placement group is a named reservation of *bundles*, and a bundle holds the resources of one process on one machine.
The coordinator and each worker have their own group, and a shard shares one with its standbys. A group of replicas
holds consecutive replica numbers, and its name gives the first.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import groupby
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
    member_name,
    parse_group_first_replica,
    replica_group_name,
    shard_group_name,
)
from trilith.cluster.fleet.ray.probe import node_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ray.util.placement_group import PlacementGroup

    from trilith.base.clock import Clock
    from trilith.job.schema.operator_sections import Apart, ClusterSection, ResourcesSection

_STRATEGY: dict[Apart, str] = {"required": "STRICT_SPREAD", "preferred": "SPREAD"}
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
    """

    name: str
    what: str
    needs: ResourcesSection
    processes: int
    apart: Apart
    preferred_node: str | None = None

    @property
    def bundles(self) -> list[dict[str, float]]:
        return [self.needs.to_ray_bundle() or dict(_NEXT_TO_NOTHING) for _ in range(self.processes)]

    def __str__(self) -> str:
        suffix = " each" if self.processes > 1 else ""
        apart = ", on separate machines" if self.apart == "required" and self.processes > 1 else ""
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


def shard_placement(job: str, plan: ClusterSection, shard: int) -> PlacementRequest:
    """Return the placement group request for one shard's leader and standbys."""
    return PlacementRequest(
        name=shard_group_name(job, shard),
        what=f"shard {shard}" + (" and its standby" if plan.standbys else ""),
        needs=plan.resources.shard,
        processes=1 + plan.standbys,
        apart=plan.standby_apart,
    )


def job_placements(
    job: str, plan: ClusterSection, kept: Mapping[str, range] | None = None
) -> list[PlacementRequest]:
    """Return the Ray placement groups to request for a job's shards, workers and replicas.

    `plan.replicas` must be set. Replicas in `kept`, the result of replica_groups(), need no new group.
    """
    requests = [shard_placement(job, plan, shard) for shard in range(plan.shards)]
    return requests + worker_placements(job, plan) + replica_placements(job, plan, kept or {})


def worker_placements(job: str, plan: ClusterSection) -> list[PlacementRequest]:
    """Return one placement group request per worker, because Ray cannot release a part of a group."""
    names = (member_name(job, f"worker-{number}") for number in range(plan.workers))
    needs = plan.resources.worker
    return [
        PlacementRequest(name, "workers", needs, processes=1, apart="preferred") for name in names
    ]


def replica_placements(
    job: str, plan: ClusterSection, kept: Mapping[str, range]
) -> list[PlacementRequest]:
    """Return one request per replica beyond `kept`, or one for all if they must be apart."""
    first = max((numbers.stop for numbers in kept.values()), default=0)
    names = [replica_group_name(job, number) for number in range(first, plan.replicas or 0)]
    what = "more replicas" if first else "replicas"
    needs = plan.resources.replica
    if names and plan.replicas_apart == "required":  # Ray guarantees this only within one group
        return [PlacementRequest(names[0], what, needs, processes=len(names), apart="required")]
    return [PlacementRequest(name, what, needs, processes=1, apart="preferred") for name in names]


def merge_requests(requests: Sequence[PlacementRequest]) -> list[PlacementRequest]:
    """Merge consecutive requests for the same kind of process, for messages."""
    merged = []
    for _, consecutive in groupby(requests, key=lambda request: request.what):
        same_kind = list(consecutive)
        processes = sum(request.processes for request in same_kind)
        merged.append(replace(same_kind[0], processes=processes))
    return merged


def replica_groups(job: str) -> dict[str, range]:
    """Return the job's existing replica groups by name, each with the replica numbers that it holds."""
    groups = {}
    for group in live_groups():
        first = parse_group_first_replica(job, group["name"])
        if first is not None:
            groups[group["name"]] = range(first, first + len(group["bundles"]))
    return groups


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
                group = placement_group(
                    request.bundles,
                    name=request.name,
                    lifetime="detached",
                    **_strategy_options(request),
                )
                groups.append((request, group))
        _wait_for_groups(groups, timeout_s, notify, clock, num_cpus, on_wait)
    except BaseException:
        for _, group in groups:
            remove_placement_group(group)
        raise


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
        if first_group.wait(min(_ROUND_S, timeout_s - waited_s)):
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


def live_groups() -> list[dict[str, Any]]:
    """Return Ray's records of the placement groups that have not been removed."""
    return [group for group in placement_group_table().values() if group["state"] != "REMOVED"]


def _all_group_names() -> set[str]:
    return {group["name"] for group in live_groups() if group["name"]}
