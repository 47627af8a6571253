"""A week of a job whose stream sleeps at night, by a simulated clock: what its processes say, and what becomes of it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from numpy.random import default_rng

from tests.cluster.status_page.synthetic import BEGAN_US, WORKERS, job_at
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.status import JoinStallDetector
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat_thread import build_heartbeat

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.status_page.snapshot import JobSnapshot

MINUTE_S, HOUR_S, DAY_S = 60, 3_600, 86_400
WEEK_S = 7 * DAY_S
NEAR_S = 10 * MINUTE_S
STEP_S = 5 * MINUTE_S
# Between two events by day, and how long an impression waits for its actions.
_EVENT_EVERY_S, _WINDOW_S, _IDLE_S = 1, 600, 10


class Stall(NamedTuple):
    """From second to second, the workers (or the joiner) get nowhere."""

    begin_s: int
    end_s: int
    of: str = "workers"


class Week:
    """Steps through it, and near a stall through each second."""

    def __init__(self, stall: Stall | None = None) -> None:
        self._clock = ManualClock(BEGAN_US)
        self._stages = [StageTimer(self._clock) for _ in range(WORKERS)]
        self._joining = JoinStallDetector(self._clock)
        self._joining.mark_started(_IDLE_S + 15.0)
        self._stall = stall
        self._counts = JoinCounts()
        self._newest_s = 0

    def snapshots(self) -> Iterator[tuple[int, JobSnapshot]]:
        """The second, and the job as it stands then."""
        dice = default_rng(11)
        for second in self._seconds():
            self._clock.time_us = BEGAN_US + second * 1_000_000
            self._step(second)
            # Its model has begun long ago.
            yield second, self._snapshot(job_at(float(second + DAY_S), dice))

    def _seconds(self) -> Iterator[int]:
        stall = self._stall
        near = range(0) if stall is None else range(stall.begin_s - NEAR_S, stall.end_s + NEAR_S)
        for second in range(STEP_S, WEEK_S, STEP_S):
            if second in near:
                yield from range(second, second + STEP_S)
            else:
                yield second

    def _step(self, second: int) -> None:
        stall = self._stall
        hangs = stall is not None and stall.begin_s <= second < stall.end_s
        if not (hangs and stall is not None and stall.of == "workers"):
            for stages in self._stages:
                # By day a batch was learned, by night the stream said that it has none.
                stages.record_progress()
        if is_day(second):
            self._newest_s = second
            self._counts.impressions = second // _EVENT_EVERY_S
        quiet_s = second - self._newest_s
        watermark_s = self._newest_s + (quiet_s if quiet_s >= _IDLE_S else 0) - _IDLE_S
        self._counts.examples = min(
            self._counts.impressions, max(0, watermark_s - _WINDOW_S) // _EVENT_EVERY_S
        )
        if not (hangs and stall is not None and stall.of == "joiner"):
            self._joining.record(self._counts, watermark_s * 1_000_000)

    def _snapshot(self, job: JobSnapshot) -> JobSnapshot:
        workers = [
            build_heartbeat(replace(worker, phase="learning"), stages, worker.examples_per_s, None)
            for worker, stages in zip(job.workers, self._stages, strict=True)
        ]
        return replace(job, workers=workers, joined=self._counts, joining=self._joining.state)


def is_day(second: int) -> bool:
    """Whether anybody is awake."""
    return 6 * HOUR_S <= second % DAY_S < 23 * HOUR_S
