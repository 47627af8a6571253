"""Count the workers that automatic scaling may still put on each machine, whose memory the shards must leave free."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.fleet.ray.capacity import count_fitting_bundles
from trilith.cluster.fleet.ray.internals import free_resources_by_node

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.fleet.ray.spreading import Placed
    from trilith.job.schema.operator_sections import ClusterSection


def addable_workers(plan: ClusterSection, placed: Sequence[Placed]) -> dict[str, int]:
    """Return the most workers that each machine may get beyond the `placed` processes, by node ID."""
    missing = plan.most_workers - sum(process.role == "worker" for process in placed)
    if plan.max_workers is None or missing <= 0:
        return {}

    bundle = plan.resources.worker.to_ray_bundle()
    return {
        node: min(missing, count_fitting_bundles(free, bundle)) if bundle else missing
        for node, free in free_resources_by_node().items()
    }
