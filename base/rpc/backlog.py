"""How long a call that comes now would wait for its turn: the queue of a server is bounded in seconds.

A queue that is bounded by its length alone fills up as soon as more is asked than can be answered. From then on each
call waits for the whole of it, and all are answered after their callers have gone.

How long is too long, the callers say: half of the shortest time that any of the last seconds had left. It is
never less than LEAST_S, or a single caller in a hurry could have all others refused.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock

LEAST_S = 0.1
# The share of the newest answer in the mean: the last twenty or so count.
_NEWEST = 0.05
# An answer that takes longer than this, and ten times as long as the others, comes from a process that stood still.
_STILL_S, _STILL = 0.1, 10.0
# The shortest deadline is remembered for one to two of these.
_PERIOD_S = 2.0


class Backlog:
    """Tells whether a call would wait for too long. For any thread."""

    def __init__(self, clock: Clock, waiting: Callable[[], int]) -> None:
        """waiting: how many calls have not begun."""
        self._clock = clock
        self._waiting = waiting
        self._lock = threading.Lock()
        self._each_s = 0.0
        self._answered_s: float | None = None
        self._period_ends_s = -math.inf
        self._shortest_s = self._shortest_before_s = math.inf

    def asked(self, left_s: float) -> None:
        """A call has so much time left for its answer; inf: any."""
        now_s = self._clock.monotonic_s()
        if left_s >= self._shortest_s and now_s < self._period_ends_s:
            return
        with self._lock:
            if now_s >= self._period_ends_s:
                is_next = now_s < self._period_ends_s + _PERIOD_S
                self._shortest_before_s = self._shortest_s if is_next else math.inf
                self._shortest_s = math.inf
                self._period_ends_s = now_s + _PERIOD_S
            self._shortest_s = min(self._shortest_s, left_s)

    def answered(self) -> None:
        """A call was answered; not one that came to nothing because its caller had gone.

        Where none waits, answers are faster than they are asked for. That counts as no time at all: a server that took itself
        for slow would refuse all that wait, and never find out.
        """
        now_s = self._clock.monotonic_s()
        with self._lock:
            took_s = 0.0 if self._answered_s is None else now_s - self._answered_s
            longest_s = max(_STILL_S, _STILL * self._each_s)
            self._each_s += (min(took_s, longest_s) - self._each_s) * _NEWEST
            # The next one tells how long an answer takes only if it need not come from the network first.
            self._answered_s = now_s if self._waiting() else None

    @property
    def wait_s(self) -> float:
        """How long a call would wait that comes now."""
        return self._waiting() * self._each_s

    @property
    def fullness(self) -> float:
        """How long a call would wait that comes now, over how long callers have time to; beyond 1 it is too long."""
        if not self._waiting():
            return 0.0
        shortest_s = min(self._shortest_s, self._shortest_before_s)
        return self.wait_s / max(LEAST_S, shortest_s / 2)

    @property
    def is_too_long(self) -> bool:
        """Whether a call that comes now would wait longer than callers have time for."""
        return self.fullness > 1.0
