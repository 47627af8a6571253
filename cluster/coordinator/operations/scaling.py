"""Change a running job's numbers of workers and replicas (docs/design/control-plane.md#scaling)."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, SpecError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operations.snapshot import PAUSE_WORKERS_S
from trilith.cluster.coordinator.reports import ScaleReport
from trilith.job.schema.operator_sections import MAX_WORKERS
from trilith.model.models.external import NO_MODEL
from trilith.serving.config import MAX_REPLICAS

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import RunningOperation

# Machines may have to start, and another operation may have to end.
_WAIT_S = 600.0
# The first word in the name of an automatic change, and how often an operator's scaling checks whether one has ended.
AUTOSCALE = "autoscale"
_POLL_S = 0.1


def scale(
    coordinator: Coordinator, workers: int | None, copies: int | None, operation: RunningOperation
) -> ScaleReport:
    """Run `workers` workers, and `copies` replicas of each part of the model. None keeps a number.

    An error changes nothing. Raises SpecError, JobBusyError, StoreError, OperationCancelledError.
    """
    job = coordinator.job
    fleet = coordinator.job.fleet
    parts = coordinator.plan.serve.parts
    if workers is not None and not job.plan.task.has_model:
        raise SpecError(f"{NO_MODEL}, so it has no workers; change your loop's number of ranks")
    _check_count("workers", workers, MAX_WORKERS)
    _check_count("replicas", copies, MAX_REPLICAS)
    _wait_for_autoscaler(coordinator, operation)

    sets_workers = workers is not None
    workers = workers or fleet.workers
    replicas = copies * parts if copies else fleet.replicas
    if replicas and not fleet.replicas:
        raise SpecError("this job does not serve; to add replicas, start it with trilith serve")
    has_model_to_load = job.publishing.is_enabled or bool(job.publishing.checkpoint)
    if replicas > fleet.replicas and not has_model_to_load:
        raise SpecError(
            "cannot add replicas while publishing is paused without a checkpoint for them to load; "
            "resume publishing first"
        )

    change_size(coordinator, workers, replicas, operation)
    if sets_workers:
        coordinator.manual_scalings += 1
    return ScaleReport(workers, replicas // parts, len(job.ownership.partition_owners()))


def change_size(
    coordinator: Coordinator, workers: int, replicas: int, operation: RunningOperation
) -> None:
    """Run these numbers of worker and replica processes. Only one call may be in flight. Raises as scale() does.

    New processes start before the commit, and surplus ones stop after it, so an error changes nothing.
    """
    job = coordinator.job
    fleet = job.fleet

    # Workers are paused only if some are removed. They then have no batch in flight, and have reported all their metrics.
    pause = paused_workers(job, "scaling", PAUSE_WORKERS_S, operation)
    deadline_s = max(_WAIT_S, job.plan.cluster.start_timeout_s)
    with (
        fleet.scaling(workers, replicas, deadline_s, operation) as commit,
        coordinator.operations.hold_operation_lock(operation, state=None, timeout_s=_WAIT_S),
        pause if workers < fleet.workers else nullcontext(),
    ):
        # Fail before the commit if the store is down, because partitions cannot be reassigned without it.
        job.store.renew_lease()
        operation.mark_uncancelable()
        commit()
        job.members.resize(workers, replicas)
        job.lifecycle.woken.set()


def _wait_for_autoscaler(coordinator: Coordinator, operation: RunningOperation) -> None:
    """Wait until no automatic change is in flight. The autoscaler withdraws it once it sees `operation`."""
    job = coordinator.job
    deadline_s = job.clock.monotonic_s() + _WAIT_S
    while any(other.name.startswith(AUTOSCALE) for other in coordinator.operations.list_running()):
        operation.report_waiting("automatic scaling to end")
        if job.lifecycle.stopped.wait(_POLL_S) or job.clock.monotonic_s() >= deadline_s:
            raise JobBusyError("automatic scaling has not ended; check the job's status")


def _check_count(name: str, count: int | None, most: int) -> None:
    if count is not None and not 1 <= count <= most:
        raise SpecError(f"the number of {name} must be from 1 to {most:,}, not {count}")
