"""Measure a job's backlog and speed, period by period, from the workers' heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.autoscaling import policy
from trilith.cluster.coordinator.autoscaling.policy import Load

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# A busy stream may never be empty. A worker that trains on events of this age has caught up nevertheless. The age
# allows for the slowest heartbeats, and for the batching of producers.
_FRESH_S = 10.0


class _Conditions(NamedTuple):
    """The facts whose change interrupts training. `processes` has the ID of each live worker's process."""

    routing_version: tuple[int, int]
    processes: dict[int, str]
    active_workers: int
    is_in_history: bool
    is_paused: bool


class LoadMeter:
    """Turns frequent polls of a job into one Load for each period. Not thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._conditions: _Conditions | None = None
        self.restart()

    def restart(self) -> None:
        """Begin a new period, which is not steady, because the workers have changed."""
        self._begin_period()
        self._disturbed_s = self._began_s

    def poll(self, *, is_paused: bool) -> Load | None:
        """Check the job, and return the load if a period has just ended."""
        job = self._job
        now_s = job.clock.monotonic_s()
        conditions = _Conditions(
            job.leaders.routing_table.version,
            job.ownership.live_workers(),
            job.ownership.active.workers,
            job.ownership.is_in_history,
            is_paused,
        )
        if conditions != self._conditions or self._is_impaired(conditions):
            self._disturbed_s = now_s
        self._conditions = conditions

        elapsed_s = now_s - self._began_s
        if elapsed_s < policy.PERIOD_S:
            return None

        examples, _ = job.members.progress()
        trained = max(0, examples - self._examples_before)  # a rollback lowers the count
        # After an interruption, workers must claim their partitions, find their offsets and fill their queues.
        has_settled = self._began_s - self._disturbed_s >= policy.PERIOD_S / 2
        is_behind = not is_paused and self._has_backlog()
        self._begin_period()
        return Load(job.fleet.workers, trained / elapsed_s, is_behind, is_steady=has_settled)

    def _begin_period(self) -> None:
        self._began_s = self._job.clock.monotonic_s()
        self._examples_before, _ = self._job.members.progress()

    def _is_impaired(self, conditions: _Conditions) -> bool:
        """Return whether something other than the number of workers keeps the job from training at full speed."""
        job = self._job
        is_worker_down = len(conditions.processes) < job.fleet.workers
        if conditions.is_paused or is_worker_down or not job.leaders.has_all_leaders:
            return True
        return any(_is_stuck(heartbeat) for heartbeat in self._reader_heartbeats())

    def _has_backlog(self) -> bool:
        """Return whether some worker has had unread records for a whole period."""
        heartbeats = self._reader_heartbeats()
        if not heartbeats:
            return True  # nothing is known between two assignments, so no worker must count as unneeded
        now_us = self._job.clock.now_us()
        return any(_is_behind(heartbeat, now_us) for heartbeat in heartbeats)

    def _reader_heartbeats(self) -> list[WorkerHeartbeat]:
        """Return the latest heartbeat of each worker that has partitions."""
        job = self._job
        heartbeats = []
        for worker, heartbeat in job.members.worker_heartbeats().items():
            assignment = job.ownership.assignment_for(worker, heartbeat.process)
            if assignment is not None and assignment.partitions:
                heartbeats.append(heartbeat)
        return heartbeats


def _is_stuck(heartbeat: WorkerHeartbeat) -> bool:
    is_stalled = heartbeat.stalled_s >= policy.PERIOD_S
    return is_stalled or heartbeat.phase == "failed" or heartbeat.unread is not None


def _is_behind(heartbeat: WorkerHeartbeat, now_us: int) -> bool:
    age_s = (now_us - heartbeat.event_ts_us) / 1e6
    has_caught_up = heartbeat.behind_s < policy.PERIOD_S or abs(age_s) <= _FRESH_S
    return heartbeat.phase != "finished" and not has_caught_up
