"""Decide which HTTP calls are short enough to run in the event loop (docs/design/rpc.md#intake)."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock

# A call is brief if its request fits MOST_BYTES and the last PROVEN calls each took under BRIEF_S.
MOST_BYTES = 64 << 10
PROVEN = 16
BRIEF_S = 0.01
# Longer queues go to worker threads, so that the event loop keeps seeing the backlog.
MOST_WAITING = 16


class FastCallStreak:
    """The number of consecutive calls that each took under BRIEF_S. The calls compute one at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._calls = 0
        self._ended_s = float("-inf")

    @property
    def is_reliably_brief(self) -> bool:
        return self._calls >= PROVEN

    def record(self, began_s: float) -> None:
        """Count a call that has just ended, without the time that it waited for the previous one."""
        began_s = max(began_s, self._ended_s)
        self._ended_s = self._clock.monotonic_s()
        self._calls = self._calls + 1 if self._ended_s - began_s < BRIEF_S else 0
