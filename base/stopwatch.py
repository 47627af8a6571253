"""How long somebody has really looked: a pause of one's own says nothing of others."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock


class Attention:
    """A clock that stands still while its owner does. One thread's own.

    A process that was stopped, swapped out or paused with its machine finds afterwards that it has heard nothing for
    all that time. Whoever decides by silence counts the seconds in which it could have heard something.
    """

    def __init__(self, clock: Clock, longest_s: float = 1.0) -> None:
        """longest_s: between two looks, so much counts at the most."""
        self._clock = clock
        self._longest_s = longest_s
        self._looked_at_s = clock.monotonic_s()
        self._seconds = 0.0

    def look(self) -> float:
        """Seconds of attention so far. Call it at least every longest_s."""
        now_s = self._clock.monotonic_s()
        self._seconds += min(now_s - self._looked_at_s, self._longest_s)
        self._looked_at_s = now_s
        return self._seconds
