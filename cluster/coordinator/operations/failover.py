"""Manual failover: make another process the leader of a shard."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    JobBusyError,
    NoStoreError,
    OperationCancelledError,
    PsError,
    SpecError,
    is_permanent,
)
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.context import without_worker_state
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.operations.snapshot import PAUSE_WORKERS_S
from trilith.cluster.coordinator.reports import FailoverReport
from trilith.cluster.coordinator.state.leaders import make_deadline_extender
from trilith.ps.server.port import LOAD_S
from trilith.ps.shard.layer_sync import Layers

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.stream import Positions

# How long the election may go without progress.
_LED_S = 300.0
# How long to wait for a standby to reach the newest model version.
_CAUGHT_UP_S = 2.0
_POLL_S = 0.01
_CALL_TIMEOUT_S = 5.0


def fail_over(
    coordinator: Coordinator, shard: int, requested: WaitReporter = NO_REPORTER
) -> FailoverReport:
    """Replace a shard's leader. Training pauses meanwhile in a single-process job, and continues on a cluster.

    1. Wait briefly for a standby to reach the newest model version.
    2. If none does, commit a checkpoint, so that nothing has to be retrained, and check that it is readable.
    3. Make the most up-to-date standby, or a restored process, the leader at a new generation.

    Updates that the new leader lacks are retrained from the stream, and the other shards ignore them. A crash
    or cancellation before step 3 keeps the old leader. Raises SpecError, the error of a shard that cannot be
    loaded, or JobBusyError if there is no leader in time; the election then continues.
    """
    job = coordinator.job
    check_shard_exists(job, shard)
    # Workers can read their stream again, but a user's own loop keeps its steps only if the job has standbys.
    must_pause = job.fleet.stops_at_checkpoints or job.loop is not None
    if not must_pause:
        return _replace_leader(coordinator, shard, requested)
    with paused_workers(job, "a failover", PAUSE_WORKERS_S, requested):
        return _replace_leader(coordinator, shard, requested)


def check_shard_exists(job: CoordinatorContext, shard: int) -> None:
    if not 0 <= shard < job.shard_count:
        raise SpecError(f"there is no shard {shard}; the job has shards 0 to {job.shard_count - 1}")


def _replace_leader(
    coordinator: Coordinator, shard: int, requested: WaitReporter
) -> FailoverReport:
    job = coordinator.job
    began_s = job.clock.monotonic_s()
    old_leader = job.leaders.leader_of(shard)

    crash_point("failover.wait_for_standby")
    if not _wait_for_standby(coordinator, shard, requested):
        if job.plan.store is None:
            # NoStoreError takes the subject of its message, and adds that it needs a store.
            raise NoStoreError(
                f"failover of shard {shard}, which has no standby that has caught up,"
            )
        try:
            crash_point("failover.checkpoint")
            coordinator.checkpoints.commit(requested=requested)
        except OperationCancelledError:
            raise
        except PsError as error:
            job.notify(f"failover of shard {shard}: {error}; continuing without a newer checkpoint")
        _check_checkpoint_is_readable(coordinator, shard, requested)

    requested.mark_uncancelable()
    earlier_failure = coordinator.leadership.failures.get(shard)
    crash_point("failover.elect")
    coordinator.leadership.ensure_leader(
        shard, avoid=None if old_leader is None else old_leader.process
    )
    if earlier_failure is not None:
        coordinator.leadership.retry_elections()

    leader = job.leaders.leader_of(shard)
    time_left_s = coordinator.leadership.make_stall_timer(_LED_S)
    while leader is None or leader is old_leader or coordinator.leadership.is_electing(shard):
        failure = coordinator.leadership.failures.get(shard)
        if failure is not None and failure is not earlier_failure:
            raise failure
        if time_left_s() <= 0 or job.lifecycle.stopped.is_set():
            why = coordinator.leadership.errors.get(shard, "no process has responded")
            raise JobBusyError(f"failover of shard {shard}: the shard has no leader yet: {why}")
        requested.report_waiting(f"another process to lead shard {shard}")
        job.lifecycle.stopped.wait(_POLL_S)
        leader = job.leaders.leader_of(shard)

    return FailoverReport(
        shard=shard,
        source="store" if coordinator.leadership.sources.get(shard) == "store" else "standby",
        generation=leader.leader.generation,
        epoch=job.epochs.newest,
        positions=_resume_positions(coordinator),
        seconds=job.clock.monotonic_s() - began_s,
    )


def _check_checkpoint_is_readable(
    coordinator: Coordinator, shard: int, requested: WaitReporter
) -> None:
    """Raise a permanent error of loading the shard, while its leader still holds the only good copy."""
    job = coordinator.job
    leader = job.leaders.leader_of(shard)
    manifest = job.store.latest_manifest()
    if leader is None or manifest is None:
        return
    responsive = [
        candidate.status.process for candidate in coordinator.leadership.candidates(shard)
    ]
    if leader.process not in responsive:
        return

    responses = job.fanout.call_all(
        "read its checkpoint",
        {shard: leader},
        lambda _, leader: leader.instance.port.compare(without_worker_state(manifest)),
        LOAD_S,
        requested,
        make_deadline_extender("load"),
    )
    error = responses.errors.get(shard)
    if error is not None and is_permanent(error):
        raise error


def _wait_for_standby(coordinator: Coordinator, shard: int, requested: WaitReporter) -> bool:
    """Wait briefly for a standby to reach the newest model version, and return whether one did."""
    job = coordinator.job
    epoch = coordinator.checkpoints.seal(layers=Layers.SAVED)
    deadline_s = job.clock.monotonic_s() + _CAUGHT_UP_S
    while job.clock.monotonic_s() < deadline_s:
        statuses = [candidate.status for candidate in coordinator.leadership.candidates(shard)]
        standbys = [status for status in statuses if status.role == "following"]
        if any(standby.cursor and standby.cursor.epoch >= epoch for standby in standbys):
            return True
        if not standbys:
            return False
        requested.report_waiting(f"the standby of shard {shard} to catch up")
        if job.lifecycle.stopped.wait(_POLL_S):
            return False
    return False


def _resume_positions(coordinator: Coordinator) -> Positions:
    """Return the offset at which each partition resumes, which is the lowest offset among the shards."""
    job = coordinator.job
    responses = job.fanout.call_all(
        "report where it resumes",
        job.leaders.by_shard(),
        lambda _, leader: leader.instance.port.hello(),
        _CALL_TIMEOUT_S,
    )
    positions = [status.positions for status in responses.results.values()]
    partitions = sorted({partition for of_shard in positions for partition in of_shard})
    return {
        partition: min(of_shard.get(partition, 0) for of_shard in positions)
        for partition in partitions
    }
