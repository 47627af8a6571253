"""Measure elapsed time, excluding pauses of this process, so that they cause no false timeouts."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock


class Stopwatch:
    """A stopwatch that excludes the time during which this process was paused. Not thread-safe.

    A process that was stopped, swapped out or suspended receives no messages. Timeouts based on this
    stopwatch do not blame a peer for that silence.
    """

    def __init__(self, clock: Clock, longest_s: float = 1.0) -> None:
        """Start the stopwatch. The time between two readings counts as at most `longest_s`."""
        self._clock = clock
        self._longest_s = longest_s
        self._polled_at_s = clock.monotonic_s()
        self._seconds = 0.0

    def elapsed_s(self) -> float:
        """Return the elapsed seconds, excluding pauses. Call this at least every `longest_s` seconds."""
        now_s = self._clock.monotonic_s()
        self._seconds += min(now_s - self._polled_at_s, self._longest_s)
        self._polled_at_s = now_s
        return self._seconds
