"""Determine whether the cluster has capacity for more processes or a new run: now, later or never.

A Ray *bundle* maps resource names to the amounts that one process needs, and a placement group reserves a list of
bundles. Bundles that Ray has not placed yet are counted under the empty node ID, which matches no machine.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.exceptions import RayError

from trilith.base.errors import JobBusyError
from trilith.cluster.fleet.ray.internals import (
    autoscaler_report,
    free_resources_by_node,
    is_autoscaler_v2,
    usable_nodes,
)
from trilith.cluster.fleet.ray.names import belongs_to_job
from trilith.cluster.fleet.ray.node_check import is_fixed_size_cluster
from trilith.cluster.fleet.ray.placement import (
    PlacementRequest,
    free_resources,
    merge_requests,
)
from trilith.cluster.fleet.ray.reservations import live_groups

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.job.schema.operator_sections import ResourcesSection

# Ray counts resources in units of this size.
_GRAIN = 1e-4
# The node type prefix of machines that the autoscaler did not start.
_BY_HAND = "node_"
# Messages list at most this many groups or machines.
_MOST_LISTED = 5
# Only the head node has this resource, so a task that requests a little of it runs there.
_ON_HEAD = {"node:__internal_head__": 0.001}
_HEAD_S = 30.0


@dataclass(frozen=True, slots=True)
class Machine:
    """The resources of one cluster machine. `held` is the part that the job itself holds."""

    total: Mapping[str, float]
    free: Mapping[str, float]
    held: Mapping[str, float] = field(default_factory=dict)
    node: str = ""  # its ID

    def resources_excluding_job(self) -> dict[str, float]:
        """Return the machine's total resources minus those that this job holds."""
        return {name: amount - self.held.get(name, 0.0) for name, amount in self.total.items()}


class _Placement(NamedTuple):
    """A placement group to simulate, and the machine that it needs, or None if any will do."""

    required_node: str | None
    request: PlacementRequest


def can_place(
    requests: Sequence[PlacementRequest], free: Mapping[str, Mapping[str, float]]
) -> bool:
    """Return whether the placement groups fit into the free resources, which are given by node ID."""
    return not unplaceable_groups(requests, beside=[], free=free)


def placement_wait_reason(
    requests: Sequence[PlacementRequest], machines: Sequence[Machine], *, may_grow: bool
) -> str | None:
    """Return "" if the placement groups fit now, None if they never will, or else a reason to wait."""
    if can_place(requests, {machine.node: machine.free for machine in machines}):
        return ""
    if may_grow:
        return "the cluster's autoscaler may add machines"
    if can_place(
        requests, {machine.node: machine.resources_excluding_job() for machine in machines}
    ):
        return "other jobs hold the missing resources and may release them"
    return None


def list_machines(job: str, beside: Sequence[tuple[str, ResourcesSection]]) -> list[Machine]:
    """Return the resources of all usable machines. `beside` lists the job's usage outside its placement groups."""
    free = free_resources_by_node()
    held = _held_resources(job, [(node_id, needs.to_ray_bundle()) for node_id, needs in beside])
    return [
        Machine(
            node["Resources"], free.get(node["NodeID"], {}), held[node["NodeID"]], node["NodeID"]
        )
        for node in usable_nodes()
    ]


def free_resources_after_stop(
    job: str, beside: Sequence[tuple[str, Mapping[str, float]]], but: Collection[str]
) -> dict[str, dict[str, float]]:
    """Return each node's free resources after a job stops, except for its groups named in `but`.

    `beside` lists what the job holds outside its placement groups.
    """
    free = free_resources_by_node()
    held = _held_resources(job, beside, but)
    after_stop: dict[str, dict[str, float]] = {}
    for node in usable_nodes():
        free_now = free.get(node["NodeID"], {})
        released = held[node["NodeID"]]
        after_stop[node["NodeID"]] = {
            name: min(total, free_now.get(name, 0.0) + released[name])
            for name, total in node["Resources"].items()
        }
    return after_stop


def free_if_groups_released(groups: Collection[str]) -> dict[str, dict[str, float]]:
    """Return each node's free resources if the named groups were released.

    Ray reports free resources with a delay, so the result is capped by what all other groups leave.
    """
    released = defaultdict[str, Counter[str]](Counter)
    others = defaultdict[str, Counter[str]](Counter)
    for group in live_groups():
        held = released if group["name"] in groups else others
        for number, bundle in group["bundles"].items():
            held[group["bundles_to_node_id"].get(number, "")].update(bundle)

    free = free_resources_by_node()
    available: dict[str, dict[str, float]] = {}
    for node_info in usable_nodes():
        node = node_info["NodeID"]
        if node in free:
            available[node] = {}
            for name, total in node_info["Resources"].items():
                left_by_others = total - others[node][name]
                free_after_release = free[node].get(name, 0.0) + released[node][name]
                available[node][name] = min(left_by_others, free_after_release)
    return available


def placement_difficulty(request: PlacementRequest) -> tuple[float, ...]:
    """Return a sort key that is largest for the groups that are hardest to place."""
    needs = request.needs
    scarce_resources = len(needs.custom) + ("GPU" in needs.to_ray_bundle())
    return scarce_resources, request.apart == "required", needs.memory_bytes or 0, needs.num_cpus


def unplaceable_groups(
    requests: Sequence[PlacementRequest],
    beside: Sequence[tuple[str | None, str, ResourcesSection]],
    free: Mapping[str, Mapping[str, float]],
) -> list[PlacementRequest]:
    """Return the placement groups that do not fit into the free resources.

    Simulates placing the most demanding groups first, each on the emptiest machine. `beside` lists additional
    single processes as (required node or None, description, resources).
    """
    left = {node: dict(amounts) for node, amounts in free.items()}
    to_place = [
        _Placement(
            node, PlacementRequest(name="", what=what, needs=needs, processes=1, apart="preferred")
        )
        for node, what, needs in beside
    ]
    to_place += [_Placement(required_node=None, request=request) for request in requests]
    # Place the processes that need a certain machine first, and then the hardest groups.
    to_place.sort(
        key=lambda entry: (entry.required_node is not None, placement_difficulty(entry.request)),
        reverse=True,
    )

    missing = []
    for required_node, request in to_place:
        allowed = [node for node in left if required_node is None or node == required_node]
        allowed = [node for node in allowed if node not in request.avoided_nodes]
        for bundle in request.bundles:
            # The emptiest machine is the one that fits the most such bundles.
            fitting, node = max(
                ((count_fitting_bundles(left[node], bundle), node) for node in allowed),
                default=(0, ""),
            )
            if fitting < 1:
                missing.append(request)
                break
            left[node] |= {name: left[node][name] - amount for name, amount in bundle.items()}
            if request.apart == "required":
                allowed.remove(node)
    return missing


def can_autoscale() -> bool:
    """Return whether the cluster has an autoscaler that can start machines."""
    # The first version of Ray's autoscaler reports which machines it has started. Version 2 does not tell them apart.
    if not is_autoscaler_v2() and not has_autoscaled_nodes(autoscaler_report() or {}):
        return False

    # Ask the head whether its autoscaler can get machines. If that fails, assume that it can.
    port = ray.get_runtime_context().gcs_address.rpartition(":")[2]
    on_head = ray.remote(num_cpus=0, max_retries=0, resources=_ON_HEAD)
    task = on_head(is_fixed_size_cluster).remote(port)
    try:
        return not ray.get(task, timeout=_HEAD_S)
    except RayError:
        ray.cancel(task)
        return True


def has_autoscaled_nodes(status: Mapping[str, Any]) -> bool:
    """Return whether Ray's autoscaler status lists any machine that was started automatically."""
    report = status.get("autoscaler_report") or {}
    # Active machines are keyed by their node type, which is also the second field of each pending machine.
    kinds = [
        *report.get("active_nodes", {}),
        *(kind for _, kind, *_ in report.get("pending_nodes", ())),
    ]
    return any(not kind.startswith(_BY_HAND) for kind in kinds)


def check_capacity(
    job: str,
    what: str,
    requests: Sequence[PlacementRequest],
    beside: Sequence[tuple[str, ResourcesSection]],
) -> str:
    """Return "" if the groups for more `what` fit now, or a reason to wait. Raises JobBusyError otherwise.

    `beside` lists what the job holds outside its placement groups, with the node IDs.
    """
    machines = list_machines(job, beside)
    is_short = not can_place(requests, {machine.node: machine.free for machine in machines})
    awaited = placement_wait_reason(requests, machines, may_grow=is_short and can_autoscale())
    if awaited is None:
        raise JobBusyError(
            f"the cluster has no capacity for more {what}, so nothing was changed; needed: "
            f"{describe_requests(requests)}; {describe_free()}. Add machines, remove workers or replicas first "
            "(ps-admin scale), or restart the job with lower cluster.resources or fewer standbys"
        )
    return awaited


def describe_requests(requests: Sequence[PlacementRequest]) -> str:
    requests = merge_requests(requests)
    more = f"; {len(requests) - _MOST_LISTED} more such" if len(requests) > _MOST_LISTED else ""
    return "; ".join(map(str, requests[:_MOST_LISTED])) + more


def describe_free() -> str:
    lines = free_resources()
    more = f"; {len(lines) - _MOST_LISTED} more" if len(lines) > _MOST_LISTED else ""
    return "free: " + "; ".join(lines[:_MOST_LISTED]) + more


def _held_resources(
    job: str, beside: Sequence[tuple[str, Mapping[str, float]]], but: Collection[str] = ()
) -> defaultdict[str, Counter[str]]:
    """Return the job's resources by node ID, including `beside` and excluding the groups named in `but`."""
    held = defaultdict[str, Counter[str]](Counter)
    for node_id, bundle in beside:
        held[node_id].update(bundle)
    for group in live_groups():
        if group["name"] in but or not belongs_to_job(job, group["name"]):
            continue
        for number, bundle in group["bundles"].items():
            held[group["bundles_to_node_id"].get(number, "")].update(bundle)
    return held


def count_fitting_bundles(free: Mapping[str, float], bundle: Mapping[str, float]) -> int:
    """Return how many such bundles fit into a machine's free resources."""
    # Adding one grain keeps a rounding error from costing a whole bundle.
    return min(
        math.floor((free.get(name, 0.0) + _GRAIN) / amount) for name, amount in bundle.items()
    )
