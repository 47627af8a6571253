"""The distribution of the impressions' bytes over event time, which limits a step (docs/design/joiner.md#long-windows)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from typing import TYPE_CHECKING

from trilith.ingest.joiner.records import AFTER_ALL

if TYPE_CHECKING:
    from trilith.base.arrays import I64

_MARKS_PER_STEP = 32


class WaitingBytes:
    """The event times of impressions at regular distances in bytes, called marks. Not thread-safe."""

    def __init__(self, step_bytes: int) -> None:
        self._mark_bytes = max(1, step_bytes // _MARKS_PER_STEP)
        self._marks_us: list[int] = []  # in ascending order
        self._bytes_to_next_mark = self._mark_bytes

    def add(self, shown_us: I64, batch_bytes: int) -> None:
        """Add a batch of impressions that has this size."""
        while self._bytes_to_next_mark < batch_bytes:
            row = self._bytes_to_next_mark * len(shown_us) // batch_bytes
            insort(self._marks_us, int(shown_us[row]))
            self._bytes_to_next_mark += self._mark_bytes
        self._bytes_to_next_mark -= batch_bytes

    def step_end_us(self, watermark_us: int, delay_us: int) -> int:
        """Return how far one step may move the watermark, if impressions are due `delay_us` after their times."""
        last = bisect_right(self._marks_us, watermark_us - delay_us) + _MARKS_PER_STEP
        return self._marks_us[last] + delay_us if last < len(self._marks_us) else AFTER_ALL

    def drop_before(self, time_us: int) -> None:
        del self._marks_us[: bisect_left(self._marks_us, time_us)]
