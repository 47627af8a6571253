"""Pause all workers at a point where every shard has trained up to the same stream offsets."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.checkpointing.loop_barrier import paused_loop
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.server.port import ShardServerStatus

# Time for workers to retrain what a replaced shard has lost, before they are paused again.
_RETRAIN_S = 0.5
_CALL_TIMEOUT_S = 5.0
_POLL_S = 0.1


@contextmanager
def paused_workers(
    job: CoordinatorContext, what: str, deadline_s: float, reporter: WaitReporter = NO_REPORTER
) -> Iterator[None]:
    """Pause training for the duration of the context, with all shards at the same stream offsets.

    1. Tell the workers to pause.
    2. Wait until every live worker confirms.
    3. If the offsets differ, a replaced shard or the layers are behind: let the workers resend the missing updates,
       and start over. Workers that an operator paused also resend them, but train no further.
    4. Resume the workers, even after an error.

    `what` prefixes error messages, and `reporter` is told what the pause is waiting for. Raises JobBusyError
    after `deadline_s`, or OperationCancelledError; the workers then continue as before.
    In a job of tables alone, paused_loop() does all this for the user's loop.
    """
    if job.loop is not None:
        with paused_loop(job, what, deadline_s, reporter):
            yield
        return

    give_up_at_s = job.clock.monotonic_s() + deadline_s
    while True:
        crash_point("barrier.request")
        number = job.barrier.request_pause()
        job.fleet.request_heartbeat()
        try:
            crash_point("barrier.wait")
            _wait_until_paused(job, number, what, give_up_at_s, reporter)
            crash_point("barrier.check_offsets")
            if _are_offsets_aligned(job, what, give_up_at_s, reporter):
                reporter.end_wait()
                yield
                return
        finally:
            crash_point("barrier.release")
            job.barrier.release_pause()
            job.fleet.request_heartbeat()

        if job.clock.monotonic_s() >= give_up_at_s:
            raise JobBusyError(
                f"{what}: the shards are still at different stream offsets after {deadline_s:g} s, "
                "because a replaced shard or the layers have not caught up; check the job's status and try again"
            )
        reporter.report_waiting("a replaced shard to catch up")
        if job.lifecycle.stopped.wait(_RETRAIN_S):
            raise JobBusyError(f"{what}: the coordinator has stopped; check the job's status")


def _wait_until_paused(
    job: CoordinatorContext, number: int, what: str, give_up_at_s: float, reporter: WaitReporter
) -> None:
    while True:
        missing = _unpaused_workers(job, number)
        if not missing:
            return

        listed = ", ".join(map(str, missing))
        remaining_s = give_up_at_s - job.clock.monotonic_s()
        if remaining_s <= 0 or job.lifecycle.stopped.is_set():
            raise JobBusyError(
                f"{what}: worker(s) {listed} did not pause in time; check the job's status and try again"
            )
        reporter.report_waiting(f"worker(s) {listed} to pause")
        # A dead worker sends no heartbeat, so poll too.
        job.members.wait_for(lambda: not _unpaused_workers(job, number), min(remaining_s, _POLL_S))


def _unpaused_workers(job: CoordinatorContext, number: int) -> list[int]:
    """Return the live workers that have not yet confirmed the pause request `number`."""
    unpaused = []
    for worker in range(job.fleet.workers):
        process = job.fleet.worker_process(worker)
        heartbeat = job.members.last_heartbeat(worker)
        if process is None or not job.compatibility.allows_worker(worker):
            continue
        if heartbeat is not None and heartbeat.process != process:
            # This is a new process without an assignment. A worker that has never reported may still have one
            # from an earlier coordinator.
            continue
        # A failed worker trains no further, so it need not confirm.
        if heartbeat is None or (heartbeat.barrier != number and heartbeat.phase != "failed"):
            unpaused.append(worker)
    return unpaused


def _are_offsets_aligned(
    job: CoordinatorContext, what: str, give_up_at_s: float, reporter: WaitReporter
) -> bool:
    """Return whether the shards' offsets agree, and record how many examples they have applied.

    The result is also False if a leader does not respond. Raises JobBusyError if a shard has no leader in time.
    """
    while not job.leaders.wait_for_leaders(_POLL_S):
        if job.clock.monotonic_s() >= give_up_at_s or job.lifecycle.stopped.is_set():
            raise JobBusyError(f"{what}: a shard has no leader; check the job's status")
        reporter.report_waiting("every shard to have a leader")

    polled_s = job.clock.monotonic_s()
    statuses = poll_leaders(job)
    if statuses is None:
        return False

    examples = max((status.examples for status in statuses), default=0)
    job.members.record_applied(examples, polled_s, is_paused=True)
    return have_equal_offsets(statuses)


def poll_leaders(job: CoordinatorContext) -> list[ShardServerStatus] | None:
    """Return the current status of the shards' leaders, or None if one does not respond."""
    responses = job.fanout.call_all(
        "report its position",
        job.leaders.by_shard(),
        lambda _, led: led.instance.port.hello(),
        _CALL_TIMEOUT_S,
    )
    return None if responses.errors else list(responses.results.values())


def have_equal_offsets(statuses: Sequence[ShardServerStatus]) -> bool:
    """Return whether all shards and their layers have trained up to the same offsets."""
    return all(
        status.positions == statuses[0].positions and not status.layer_lag for status in statuses
    )
