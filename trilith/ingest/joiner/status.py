"""Status reporting and stall detection for a running joiner."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.jit.compilation import after_compile, is_compiling

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ingest.joiner.records import JoinCounts

# A step takes a fraction of a second, unless a disk hangs.
_STEP_S = 5.0
# The counts are sampled at this interval, and compared with those of RECENT_MINUTES ago.
_SAMPLE_S = 10
RECENT_MINUTES = 10


@dataclass(frozen=True, slots=True)
class JoinStatus:
    """A joiner's counts, the error that stopped it (`fault`), and how long it has been stalled.

    earlier: The counts RECENT_MINUTES ago, or when the joiner started if that was later.
    waits_for: Why an input stream gives no records although it may have some, if the stream knows.
    """

    counts: JoinCounts | None = None
    fault: str = ""
    stalled_s: float = 0.0
    earlier: JoinCounts | None = None
    waits_for: str | None = None


class JoinStallDetector:
    """A stall detector for the joiner, which joins impressions with user actions. Any thread may read it.

    The joiner stalls if a step takes too long, or if its event-time watermark stops while impressions wait.
    Compiling a kernel is not a stall. Fields are read without a lock, so a status may mix two consecutive steps.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._counts: JoinCounts | None = None
        self._fault = ""
        self.waits_for: str | None = None
        self._timeout_s = 0.0
        self._watermark_us = 0
        # When the watermark last moved or no impression was waiting. It is None while the joiner is not running.
        self._watermark_moved_s: float | None = None
        self._last_step_s = self._held_back_s = 0.0
        self._compiled_s = self._sampled_s = float("-inf")
        self._samples: deque[JoinCounts] = deque(maxlen=RECENT_MINUTES * 60 // _SAMPLE_S + 1)
        after_compile(self._record_compilation)

    def mark_started(self, timeout_s: float) -> None:
        """Record that joining has started. It stalls if event time does not advance for `timeout_s`."""
        self._fault = ""
        self._timeout_s = timeout_s
        self._watermark_moved_s = self._last_step_s = self._clock.monotonic_s()

    def record(self, counts: JoinCounts, watermark_us: int, held_back_s: float = 0.0) -> None:
        """Record a completed join step. `held_back_s` extends the stall timeout by an expected delay."""
        self._held_back_s = held_back_s
        self.record_counts(counts)
        self._last_step_s = self._clock.monotonic_s()
        if watermark_us != self._watermark_us or not counts.waiting_count:
            self._watermark_us = watermark_us
            self._watermark_moved_s = self._last_step_s

    def record_counts(self, counts: JoinCounts) -> None:
        """Record the counts alone, as for joiners in other processes."""
        self._counts = replace(
            counts
        )  # in the middle of the next step, the original does not balance
        now_s = self._clock.monotonic_s()
        if now_s >= self._sampled_s + _SAMPLE_S:
            self._samples.append(self._counts)
            self._sampled_s = now_s

    def record_failure(self, fault: str) -> None:
        """Record that joining has stopped with an error. The next mark_started() clears the error."""
        self._fault = fault
        self._watermark_moved_s = None

    @property
    def state(self) -> JoinStatus:
        moved_s = self._watermark_moved_s
        now_s = self._clock.monotonic_s()
        earlier = self._samples[0] if self._samples else None
        if moved_s is None or is_compiling():
            return JoinStatus(self._counts, self._fault, earlier=earlier)

        since_step_s = now_s - max(self._last_step_s, self._compiled_s)
        since_move_s = now_s - max(moved_s, self._compiled_s)
        # Each duration counts as a stall only beyond its own limit.
        if since_step_s <= _STEP_S:
            since_step_s = 0.0
        if since_move_s <= self._timeout_s + self._held_back_s:
            since_move_s = 0.0
        stalled_s = max(since_step_s, since_move_s)
        return JoinStatus(self._counts, self._fault, stalled_s, earlier, self.waits_for)

    def _record_compilation(self) -> None:
        self._compiled_s = self._clock.monotonic_s()
