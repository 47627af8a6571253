"""Outlier detection for event times, so that a wrong future time cannot advance the watermark (docs/design/sources.md#clock-errors)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.records import BEFORE_ALL
from trilith.ingest.stream.clock_errors import (
    BELIEVED,
    LEAST_JUMP_US,
    LEAST_NEIGHBOURS,
    corrected_times,
)

if TYPE_CHECKING:
    from trilith.base.arrays import I64

# The number of recent times with which new ones are compared.
_KEPT = 1_024


class RecentTimes:
    """The recent event times of one partition, used to detect outliers. Outlier records are still joined."""

    def __init__(self) -> None:
        self.records = 0
        self._times: I64 = np.empty(0, np.int64)

    def add_times(self, times: I64, reached_us: int | None, now_us: int) -> int:
        """Add the partition's next event times. Return the latest that is not an outlier, or BEFORE_ALL.

        reached_us: The latest trusted event time in any partition, if known. New times are compared with it
            while this partition has too few records of its own.
        """
        if not len(times):
            return BEFORE_ALL

        window = np.concatenate([self._times, times])
        self._times = window[-_KEPT:]
        self.records += len(times)
        if reached_us is not None and len(window) < 2 * LEAST_NEIGHBOURS:
            # Outliers are judged by their neighbors. Add some, with times just before `reached_us`.
            window = np.concatenate([reached_us + np.arange(-LEAST_NEIGHBOURS, 0), window])

        # Number the times consecutively, in place of stream offsets. corrected_times() returns BELIEVED for each time
        # that is not an outlier among its neighbors.
        first_offset = max(self.records - len(window), 0)  # a padded window starts at 0
        offsets = np.arange(len(window)) + first_offset
        corrected = corrected_times(offsets, window, LEAST_JUMP_US, now_us)[-len(times) :]
        is_trusted = corrected == BELIEVED
        if reached_us is not None:
            # A time that another record has already reached cannot be too far ahead.
            is_trusted |= times <= reached_us
        return int(times[is_trusted].max(initial=BEFORE_ALL))
