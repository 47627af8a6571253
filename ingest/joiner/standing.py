"""How a joiner stands: whether it gets on, as others are told who cannot look into its streams."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ingest.joiner.records import JoinCounts

# A step takes a fraction of a second, unless a disk hangs.
_STEP_S = 5.0


@dataclass(frozen=True, slots=True)
class JoinStanding:
    """counts: None before anything was joined. fault: why it joins nothing now; "": it does, or has nothing to join.
    stalled_s: for how long it has not got on: with a step, or with time while impressions wait; 0.0: it does.
    """

    counts: JoinCounts | None = None
    fault: str = ""
    stalled_s: float = 0.0


class JoinWatch:
    """Told by the joiner's thread between any two steps, and asked by others.

    Time passes for a joiner with its watermark. That rests while a partition is waited for that may have more, and after a
    pause for as long as that was.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._counts: JoinCounts | None = None
        self._fault = ""
        self._patience_s = 0.0
        self._watermark_us = 0
        self._moved_s: float | None = None
        self._stepped_s = self._held_back_s = 0.0

    def begin(self, patience_s: float) -> None:
        """It joins from now on. patience_s: for how long its watermark may rest."""
        self._fault, self._patience_s = "", patience_s
        self._moved_s = self._stepped_s = self._clock.monotonic_s()

    def note(self, counts: JoinCounts, watermark_us: int, held_back_s: float = 0.0) -> None:
        """It has taken a step. held_back_s: see Inputs."""
        self._held_back_s = held_back_s
        self._counts, self._stepped_s = counts, self._clock.monotonic_s()
        if watermark_us != self._watermark_us or not counts.waiting:
            self._watermark_us, self._moved_s = watermark_us, self._stepped_s

    def fail(self, fault: str) -> None:
        """It joins nothing until it begins again."""
        self._fault, self._moved_s = fault, None

    @property
    def standing(self) -> JoinStanding:
        moved_s, now_s = self._moved_s, self._clock.monotonic_s()
        if moved_s is None:
            return JoinStanding(self._counts, self._fault)
        step_s, still_s = now_s - self._stepped_s, now_s - moved_s
        if step_s <= _STEP_S:
            step_s = 0.0
        if still_s <= self._patience_s + self._held_back_s:
            still_s = 0.0
        return JoinStanding(self._counts, self._fault, max(step_s, still_s))
