"""Estimate a server's queueing delay, so that its queue can be bounded in seconds.

A queue bounded only by length fills up under overload. Every call then waits for the whole queue and misses
its deadline.

The limit is half of the shortest deadline seen in the last few seconds. It is at least LEAST_S, so that one
client with a tight deadline cannot get all others rejected.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock

LEAST_S = 0.1
# The weight of the newest response in the moving average, which spans about 20 responses.
_NEWEST = 0.05
# A response that takes longer than both _PAUSE_S and _PAUSE_FACTOR times the average indicates a paused process. It
# enters the average with the larger of these two times.
_PAUSE_S = 0.1
_PAUSE_FACTOR = 10.0
# The shortest deadline is remembered for one to two such periods.
_PERIOD_S = 2.0


class BacklogEstimator:
    """A thread-safe estimator of whether a new call would wait too long in the queue.

    Changes take the lock. Reads do not, because a slightly outdated value only shifts an estimate.
    """

    def __init__(self, clock: Clock, waiting: Callable[[], int]) -> None:
        """Create the estimator. `waiting` returns the number of calls that have not started."""
        self._clock = clock
        self._waiting = waiting
        self._lock = threading.Lock()
        # The mean interval between responses, which is the time in which the queue advances by one call.
        self._mean_call_s = 0.0
        # The time of the previous response, or None if no call was waiting then.
        self._last_response_s: float | None = None
        self._period_ends_s = -math.inf
        # The least time left that any call had, in the current and in the previous period.
        self._shortest_deadline_s = self._previous_shortest_deadline_s = math.inf

    def record_deadline(self, left_s: float) -> None:
        """Record the time left until a call's deadline, which is inf if it has none."""
        now_s = self._clock.monotonic_s()
        if left_s >= self._shortest_deadline_s and now_s < self._period_ends_s:
            return
        with self._lock:
            if now_s >= self._period_ends_s:
                # If a whole period has passed without calls, the old minimum is forgotten.
                is_next = now_s < self._period_ends_s + _PERIOD_S
                self._previous_shortest_deadline_s = (
                    self._shortest_deadline_s if is_next else math.inf
                )
                self._shortest_deadline_s = math.inf
                self._period_ends_s = now_s + _PERIOD_S
            self._shortest_deadline_s = min(self._shortest_deadline_s, left_s)

    def record_response(self) -> None:
        """Record a completed response. Do not call this for a call that its client abandoned.

        If the queue was empty, the response counts as taking no time, which lowers the estimated delay.
        """
        now_s = self._clock.monotonic_s()
        with self._lock:
            took_s = 0.0 if self._last_response_s is None else now_s - self._last_response_s
            longest_s = max(_PAUSE_S, _PAUSE_FACTOR * self._mean_call_s)
            self._mean_call_s += (min(took_s, longest_s) - self._mean_call_s) * _NEWEST
            # The next interval measures the service time only if a call is already waiting.
            self._last_response_s = now_s if self._waiting() else None

    @property
    def wait_s(self) -> float:
        """The expected queueing delay of a call that arrives now."""
        return self._waiting() * self._mean_call_s

    @property
    def load_ratio(self) -> float:
        """The expected queueing delay as a fraction of the limit. Above 1, the queue is too long."""
        if not self._waiting():
            return 0.0
        shortest_s = min(self._shortest_deadline_s, self._previous_shortest_deadline_s)
        return self.wait_s / max(LEAST_S, shortest_s / 2)

    @property
    def exceeds_deadlines(self) -> bool:
        """Whether a call that arrives now would wait longer than client deadlines allow."""
        return self.load_ratio > 1.0
