"""Keep workers in step by event time: a worker that reports its progress blocks until it may continue."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ps.shard.alignment import Aligner

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ps.shard.alignment import Report, TrainedProgress, Window


class SharedAligner:
    """A thread-safe Aligner, which keeps workers in step by event time. Workers use the one on the last shard."""

    def __init__(self) -> None:
        self._aligner = Aligner()
        self._changed = threading.Condition()

    @property
    def version(self) -> int:
        """A number that changes whenever a report that got no window would now get a response."""
        return self._aligner.version

    def report(
        self, report: Report, wait_s: float, clock: Clock, trained: TrainedProgress
    ) -> Window | None:
        """Record a worker's progress. Return the event-time range it may train on next, None on timeout."""
        aligner = self._aligner
        deadline_s = clock.monotonic_s() + wait_s
        with self._changed:
            while True:
                before = aligner.version
                now_s = clock.monotonic_s()
                window = aligner.report(report, now_s, trained)
                if aligner.version != before:
                    self._changed.notify_all()
                if window is not None or now_s >= deadline_s:
                    return window
                # Sending the membership again would register the worker again.
                if report.membership is not None:
                    report = replace(report, membership=None)
                if not self._changed.wait(deadline_s - now_s):
                    return None

    def skew_stats(self) -> tuple[float, int]:
        """Return how many seconds apart the workers are in event time, and the number of late batches."""
        with self._changed:
            return self._aligner.spread_s, self._aligner.batches_behind
