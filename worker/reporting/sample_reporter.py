"""Put a worker's recent examples into its heartbeats from time to time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.worker.accounting.recent_batches import SampleSchedule

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.worker.accounting.recent_batches import RecentBatches
    from trilith.worker.reporting.heartbeat_thread import HeartbeatThread


class SampleReporter:
    """Reports the sample of one assignment. Only the training thread may use it."""

    def __init__(self, batches: RecentBatches, heartbeats: HeartbeatThread, clock: Clock) -> None:
        self._batches = batches
        self._heartbeats = heartbeats
        self._clock = clock
        self._schedule = SampleSchedule()
        self._reported = 0

    def report(self, *, at_once: bool) -> None:
        """Report the sample if it has changed. Unless `at_once` is set, it must also be due."""
        recorded = self._batches.recorded
        if recorded == self._reported:
            return

        size = min(recorded, self._batches.capacity)
        now_s = self._clock.monotonic_s()
        if at_once or self._schedule.is_due(size, now_s):
            self._heartbeats.set_recent_examples(self._batches.sample().encode())
            self._schedule.record(size, now_s)
            self._reported = recorded
