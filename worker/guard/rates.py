"""Detect abnormal example rates: far too low when a stream stops, or far too high when a bot clicks.

A window gets two *scores*. The low score is log(lowest usual count / count), and the high score is log(count / highest
usual count). A score is 0 if the count does not deviate in that direction, or if it involves too few visitors to judge.
Times are measured in window lengths: 7.5 is the middle of window 7.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.worker.guard.largest import LargestDeviations

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.worker.guard.season import SeasonalBaseline

# The tolerated factors below and above the usual rate, as logarithms.
_LOW_LIMIT = float(np.log(12.0))
_HIGH_LIMIT = float(np.log(7.0))
# During an alarm, the limits shrink by this factor. Otherwise the hourly change of the baseline could end the
# alarm while the fault persists.
_LIMIT_SCALE_IN_ALARM = 0.7
# Other days' rates at this hour are scaled down for the upper limit, because today may be a quiet day.
_OTHER_DAYS = 0.55
# The rate of the second newest normal window also counts as usual, because a sale may start during another sale. The
# newest, at index 0, is not used, because a bot may have started in it.
_SECOND_NEWEST = 1
# An alarm for a low rate needs a stretch of time that usually has at least this many visitors.
_LEAST_EXPECTED_VISITORS = 60.0
# An alarm for a high rate needs at least this many visitors above the usual number.
_LEAST_EXTRA_VISITORS = 100.0
# Silence for this fraction of a window raises an alarm before the window closes.
_SILENT = 0.75
# Treat at least this fraction of a window as elapsed, because traffic is bursty.
_LEAST_PASSED = 0.1
# In a sparse stream, up to this many windows are summed.
_MOST_WINDOWS = 2_016
# An alarm needs this multiple of the largest deviation in normal windows.
_BY_LARGEST = 1.25


class UsualRate(NamedTuple):
    """The lowest, median and highest usual number of examples per window."""

    fewest: float
    middle: float
    most: float


class _WindowCount(NamedTuple):
    """A window's number of examples, and the lowest and highest usual number."""

    examples: float
    fewest: float
    most: float


def usual_rate(examples: SeasonalBaseline, at_us: int) -> UsualRate:
    """Return the usual examples per time window at `at_us`, based on past windows without anomalies."""
    usual = examples.expected_at(at_us)[:, 0]  # the example count is the baseline's only metric
    if np.isnan(usual).all():
        return UsualRate(0.0, np.nan, np.inf)
    # usual[0] is the recent median, and usual[1:] are the medians of the nearest hours of the day.
    most = [usual[0], *(_OTHER_DAYS * usual[1:]), examples.recent[_SECOND_NEWEST, 0]]
    return UsualRate(float(np.nanmin(usual)), float(np.nanmedian(usual)), float(np.nanmax(most)))


class RateGuard:
    """A detector of time windows with abnormally few or many examples. Windows must arrive in order.

    clump: Examples per visitor.
    largest: The largest deviations from the usual rate in normal windows.
    """

    def __init__(self) -> None:
        self.largest = LargestDeviations(2)  # of the low and the high score
        self.clump = 1.0
        # The windows since the last anomaly, oldest first. A score adds some of them if one window is too little.
        self._windows: deque[_WindowCount] = deque(maxlen=_MOST_WINDOWS)
        # When an example last arrived, in windows, and that window's count at the time.
        self._last_arrival = 0.0
        self._last_arrival_count = 0.0
        self._closed_windows = 0  # also the number of the window that should be open
        self._was_abnormal = False

    def check_window(self, at: float, examples: float, usual: UsualRate) -> bool:
        """Return whether an open window already has too many examples, or the stream has gone silent.

        `at` is the current time in windows: 7.5 is the middle of window 7.
        """
        silence = self._track_silence(at, examples)
        missed_examples = silence * usual.fewest
        is_silent = silence >= _SILENT and missed_examples >= _LEAST_EXPECTED_VISITORS * self.clump
        if is_silent:
            return True

        # Scale the limit to the elapsed part of the window. Only a closed window can have too few examples.
        passed = max(at - int(at), _LEAST_PASSED)
        so_far = _WindowCount(examples, usual.fewest, usual.most * passed)
        return self._is_out_of_range(low_score=0.0, high_score=self._high_rate_score(so_far))

    def close_window(self, number: int, examples: float, usual: UsualRate) -> tuple[bool, F64]:
        """Return whether a finished window's example rate is anomalous, and its low and high score."""
        # Record any examples that arrived since the last check. The next window counts from 0 again.
        self._track_silence(number + 1.0, examples)
        self._last_arrival_count = 0.0
        self._closed_windows = number + 1

        window = _WindowCount(examples, usual.fewest, usual.most)
        low_score = self._low_rate_score(window)
        high_score = self._high_rate_score(window)
        self._windows.append(window)
        is_abnormal = self._was_abnormal = self._is_out_of_range(low_score, high_score)
        if is_abnormal:
            # Report each anomaly once.
            self._windows.clear()
        return is_abnormal, np.array([low_score, high_score])

    def forget_recent(self) -> None:
        """Stop summing earlier windows with those that follow."""
        self._windows.clear()

    def _track_silence(self, at: float, examples: float) -> float:
        """Record the open window's example count at the time `at`, and return the time since that count last grew."""
        has_new_examples = examples > self._last_arrival_count
        # Windows that were not observed do not count as silence.
        has_skipped_windows = at > self._closed_windows + 1
        if has_new_examples or has_skipped_windows:
            self._last_arrival = at
            self._last_arrival_count = examples
            self._closed_windows = int(at)
        return at - self._last_arrival

    def _is_out_of_range(self, low_score: float, high_score: float) -> bool:
        limits = np.maximum([_LOW_LIMIT, _HIGH_LIMIT], _BY_LARGEST * self.largest.values)
        limits *= _LIMIT_SCALE_IN_ALARM if self._was_abnormal else 1.0
        return bool(low_score > limits[0] or high_score > limits[1])

    def _high_rate_score(self, window: _WindowCount) -> float:
        """Return log(example rate / usual maximum), or 0 if the rate is not significantly too high."""
        # Add earlier windows, newest first, until the excess either vanishes or is large enough to judge.
        examples = most = 0.0
        for recent in (window, *reversed(self._windows)):
            examples = examples + recent.examples
            most = most + recent.most
            if examples < most:
                return 0.0
            if examples - most >= _LEAST_EXTRA_VISITORS * self.clump:
                return float(np.log((examples + 1) / (most + 1)))
        return 0.0

    def _low_rate_score(self, window: _WindowCount) -> float:
        """Return log(usual minimum / example rate), or 0 if the rate is not significantly too low."""
        # Add earlier windows, newest first, until enough visitors were expected to judge.
        examples = fewest = 0.0
        for recent in (window, *reversed(self._windows)):
            examples = examples + recent.examples
            fewest = fewest + recent.fewest
            if fewest >= _LEAST_EXPECTED_VISITORS * self.clump:
                return max(0.0, float(np.log((fewest + 1) / (examples + 1))))
        return 0.0
