"""Measure the time that a worker spends reading, pulling, computing, pushing and waiting."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, get_args

from trilith.base.jit.compilation import after_compile, is_compiling
from trilith.worker.metrics.backlog import Backlog
from trilith.worker.metrics.recent_records import RecentQuarantine

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock

# read: waiting for the stream. pull, push: sending to shards and waiting for them. wait: paused, or waiting
# for a desired state or a replacement shard.
WorkerStage = Literal["read", "pull", "compute", "push", "wait"]


class StageTimer:
    """Time per stage of one training thread. Any thread may read it. `at` is the current stage."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.backlog = Backlog()
        self.recent_records = RecentQuarantine(clock)
        self.at: WorkerStage = "wait"
        self._seconds: dict[str, float] = dict.fromkeys(get_args(WorkerStage), 0.0)
        # The last time at which the worker was known not to be stalled.
        self._stage_began_s = clock.monotonic_s()
        after_compile(self.record_progress)

    @contextmanager
    def measure(self, stage: WorkerStage) -> Iterator[None]:
        """Attribute the time spent in the `with` block to a stage, even if the block raises."""
        began_s = self.clock.monotonic_s()
        self.at = stage
        try:
            yield
        finally:
            self._seconds[stage] += self.clock.monotonic_s() - began_s

    def add(self, stage: WorkerStage, seconds: float) -> None:
        self._seconds[stage] += seconds

    def record_progress(self, at_s: float | None = None) -> None:
        """Record that the worker was not stalled at `at_s` (default: now): it trained or had no data."""
        self._stage_began_s = max(
            self._stage_began_s, self.clock.monotonic_s() if at_s is None else at_s
        )

    @property
    def stalled_s(self) -> float:
        """Seconds without training progress although data was available, since the last compilation."""
        return 0.0 if is_compiling() else max(0.0, self.clock.monotonic_s() - self._stage_began_s)

    @property
    def seconds_by_stage(self) -> dict[str, float]:
        return dict(self._seconds)
