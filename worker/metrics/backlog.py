"""Measure how far a worker has fallen behind a live stream."""

from __future__ import annotations

import math


class Backlog:
    """The growth of a worker's lag since it last reached the end of its stream.

    The lag itself, the time since an event, says little: it includes label windows and the error of the
    sender's clock. A finite log has no backlog, so a stream must be known to be live, or have been idle once.
    """

    def __init__(self) -> None:
        self.is_live = False
        self._idle_s = -math.inf
        self.reset()

    def reset(self) -> None:
        """Forget the lag, because reading starts at another offset."""
        self.seconds = 0.0
        self._least_lag_s = math.inf
        self._newest_us = 0

    def record_idle(self, now_s: float) -> None:
        """Record that the reading thread has found no more records. Many batches may still be queued."""
        self.is_live = True
        self._idle_s = now_s

    def behind_s(self, now_s: float) -> float:
        """Return the time since the reading thread last found no more records, which is infinite if it never has."""
        return now_s - self._idle_s

    def record_wait(self, since_s: float) -> None:
        """Record that training has waited for a batch. It has caught up if the stream was idle meanwhile."""
        if self._idle_s >= since_s:
            self.reset()

    def record_batch(self, event_ts_us: int, now_s: float) -> None:
        """Record the newest event time of a batch that is trained on at the monotonic time `now_s`."""
        self._newest_us = max(self._newest_us, event_ts_us)
        lag_s = now_s - self._newest_us / 1e6
        self._least_lag_s = min(self._least_lag_s, lag_s)
        self.seconds = lag_s - self._least_lag_s if self.is_live else 0.0
