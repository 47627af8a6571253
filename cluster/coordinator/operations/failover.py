"""Manual failover: make another process the leader of a shard."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

from trilith.base.errors import (
    JobBusyError,
    NoStoreError,
    OperationCancelledError,
    PsError,
    SpecError,
)
from trilith.cluster.coordinator.barrier import standstill
from trilith.cluster.coordinator.operations.snapshot import STANDSTILL_S
from trilith.cluster.coordinator.reports import FailoverReport
from trilith.cluster.coordinator.under_way import NOBODY

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.stream import Positions

# Allow time for restoring the shard.
_LED_S = 300.0
_CAUGHT_UP_S = 2.0
_POLL_S = 0.01
_ANSWER_S = 5.0


def fail_over(coordinator: Coordinator, shard: int, asked: Waiting = NOBODY) -> FailoverReport:
    """Replace a shard's leader. Training continues, unless pausing is cheap (Fleet.stops_at_checkpoints).

    1. Give the standbys a moment to reach the newest epoch.
    2. If none does, commit a checkpoint, so that nothing has to be retrained.
    3. Make the most advanced standby, or a restored process, the leader at a new generation.

    Updates that the new leader lacks are retrained from the stream, and the other shards ignore them. A crash
    or cancellation before step 3 keeps the old leader. Raises SpecError, or JobBusyError if there is no
    leader in time; the election then continues.
    """
    job = coordinator.job
    check_shard(job, shard)
    stops = job.fleet.stops_at_checkpoints
    with standstill(job, "a failover", STANDSTILL_S, asked) if stops else nullcontext():
        return _replace(coordinator, shard, asked)


def check_shard(job: Job, shard: int) -> None:
    if not 0 <= shard < job.shards:
        raise SpecError(f"there is no shard {shard}; the job has shards 0 to {job.shards - 1}")


def _replace(coordinator: Coordinator, shard: int, asked: Waiting) -> FailoverReport:
    job = coordinator.job
    began_s = job.clock.monotonic_s()
    before = job.leaders.of(shard)
    if not _let_catch_up(coordinator, shard, asked):  # 1
        if job.plan.store is None:
            raise NoStoreError(
                f"failover of shard {shard}, which has no standby that has caught up,"
            )
        try:
            coordinator.checkpoints.commit(asked=asked)  # 2
        except OperationCancelledError:
            raise
        except PsError as error:
            job.say(f"failover of shard {shard}: {error}; continuing without a newer checkpoint")
    asked.changes()
    coordinator.leadership.ensure(shard, avoid=None if before is None else before.process)  # 3
    led = job.leaders.of(shard)
    while led is None or led is before or coordinator.leadership.is_at(shard):
        if job.clock.monotonic_s() - began_s > _LED_S or job.lifecycle.stopped.is_set():
            why = coordinator.leadership.errors.get(shard, "no process has responded")
            raise JobBusyError(f"failover of shard {shard}: the shard has no leader yet: {why}")
        asked.waits_for(f"another process to lead shard {shard}")
        job.lifecycle.stopped.wait(_POLL_S)
        led = job.leaders.of(shard)
    return FailoverReport(
        shard=shard,
        source="store" if coordinator.leadership.sources.get(shard) == "store" else "standby",
        generation=led.leader.generation,
        epoch=job.epochs.newest,
        positions=_oldest(coordinator),
        seconds=job.clock.monotonic_s() - began_s,
    )


def _let_catch_up(coordinator: Coordinator, shard: int, asked: Waiting) -> bool:
    """Wait briefly for a standby to reach the newest epoch, and return whether one did."""
    job = coordinator.job
    epoch = coordinator.checkpoints.seal()
    by_s = job.clock.monotonic_s() + _CAUGHT_UP_S
    while job.clock.monotonic_s() < by_s:
        found = [one.status for one in coordinator.leadership.candidates(shard)]
        standbys = [status for status in found if status.role == "following"]
        if any(one.cursor and one.cursor.epoch >= epoch for one in standbys):
            return True
        if not standbys:
            return False
        asked.waits_for(f"the standby of shard {shard} to catch up")
        if job.lifecycle.stopped.wait(_POLL_S):
            return False
    return False


def _oldest(coordinator: Coordinator) -> Positions:
    """Return the position from which each partition is read again."""
    job = coordinator.job
    answers = job.fanout.each(
        "report where it resumes",
        job.leaders.all(),
        lambda _, led: led.seat.port.hello(),
        _ANSWER_S,
    )
    positions = [status.positions for status in answers.results.values()]
    partitions = sorted({partition for of_shard in positions for partition in of_shard})
    return {p: min(of_shard.get(p, 0) for of_shard in positions) for p in partitions}
