"""Stop a user's own loop with all shards at the same step, whether it is running, idle or dead."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, NotLeadingError, ShardUnavailableError, SpecError
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.shards.leader_calls import call_all_leaders

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.coordinator.state.loop import LoopGate

_POLL_S = 0.05


def require_loop(job: CoordinatorContext) -> LoopGate:
    """Return the gate of a job of tables alone. Raises SpecError for any other job."""
    if job.loop is None:
        raise SpecError(
            f"job {job.plan.name!r} trains its own model, so another loop cannot use its tables; "
            "start a job without source and model, which consists of tables alone"
        )
    return job.loop


def fence_shards(job: CoordinatorContext, least_step: int = 0) -> set[int]:
    """Give all leaders the current history and fencing token, and return the steps that they are at.

    Raises ShardUnavailableError or NotLeadingError if a shard has no working leader.
    """
    gate = require_loop(job)
    positions = call_all_leaders(job, "fence the loop", lambda port: gate.send_to(port, least_step))
    return {position.step for position in positions}


def interrupt_loop(job: CoordinatorContext) -> None:
    """Make the writer fetch its state during its next step. If a shard is unavailable, that happens anyway."""
    with require_loop(job).held(), suppress(ShardUnavailableError, NotLeadingError):
        fence_shards(job)


@contextmanager
def paused_loop(
    job: CoordinatorContext, what: str, deadline_s: float, reporter: WaitReporter
) -> Iterator[None]:
    """Keep all shards at one step for the duration of the context. See paused_workers() for the arguments.

    1. Tell the writer to begin no further step.
    2. Wait until the shards are at the same step, or the writer is gone.
    3. Fence the shards with a token that the writer does not get. If their steps differ now, return to 2.
    4. If the writer is gone and the steps differ, let all shards skip to the highest one, in a new history.
    """
    gate = require_loop(job)
    give_up_at_s = job.clock.monotonic_s() + deadline_s
    job.barrier.request_pause()
    try:
        while True:
            if _may_align(job):
                with gate.held():
                    if _align(job):
                        reporter.end_wait()
                        yield
                        return

            if job.clock.monotonic_s() >= give_up_at_s:
                raise JobBusyError(
                    f"{what}: a shard has no leader or lacks steps of the training loop after "
                    f"{deadline_s:g} s; check the job's status and try again"
                )
            reporter.report_waiting("every shard to have the loop's latest step")
            if job.lifecycle.stopped.wait(_POLL_S):
                raise JobBusyError(f"{what}: the coordinator has stopped; check the job's status")
    finally:
        job.barrier.release_pause()


def _may_align(job: CoordinatorContext) -> bool:
    """Return whether a new token may succeed. While the writer completes a step, it would only interrupt that."""
    with suppress(ShardUnavailableError, NotLeadingError):
        return len(fence_shards(job)) == 1 or not require_loop(job).has_writer
    job.lifecycle.woken.set()
    return False


def _align(job: CoordinatorContext) -> bool:
    """Fence the shards, and return whether they are at the same step afterward."""
    gate = require_loop(job)
    with suppress(ShardUnavailableError, NotLeadingError):
        steps = fence_shards(job)
        if len(steps) > 1 and not gate.has_writer:
            gate.begin_history()
            job.notify(
                WarningMessage(
                    f"the training loop has left the shards at steps {min(steps):,} to {max(steps):,}, "
                    "so some rows lack its last steps; the next loop should restore a mark",
                    WarningLevel.JOB,
                )
            )
            steps = fence_shards(job, least_step=max(steps))
        return len(steps) == 1
    return False
