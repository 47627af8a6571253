"""Start a coordinator together with the loops that run operations on it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.coordinator.autoscaling.autoscaler import Autoscaler
from trilith.cluster.coordinator.operations.draining import Evacuation
from trilith.cluster.coordinator.operations.retirement import OffsetRetirement

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator


def start_coordinator(coordinator: Coordinator) -> None:
    """Start the coordinator, and the loops that drain machines and scale workers. Raises JobBusyError."""
    coordinator.start(OffsetRetirement(coordinator).step)

    mover = coordinator.job.fleet.mover
    if mover is not None:
        evacuation = Evacuation(coordinator)
        coordinator.start_thread("drain", lambda: evacuation.run(mover))

    cluster = coordinator.plan.cluster
    if cluster.most_workers > cluster.workers:
        coordinator.start_thread("autoscaler", Autoscaler(coordinator).run)
