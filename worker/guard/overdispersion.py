"""Estimate the overdispersion of example counts, which arises because each visitor sends several examples."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# The longest assumed visit, in windows.
_STAY = 6
# The nonlinear seasonal change in counts over that time, as a fraction of the count.
_SEASON = 0.05
# The update rate of the means, and the smallest relative step of a running median.
_WEIGHT = 0.01
_STEP = 0.03
# A deviation beyond this many times the median is a change of rate rather than one visitor.
_MOST = 10.0
# The median of a squared standard normal variable.
_MEDIAN_SQUARE = 0.455
# With fewer examples, the counts of neighboring windows are uninformative.
_LEAST_EXAMPLES = 10.0


class Overdispersion:
    """A running estimate of the examples per visitor (`factor`), as the variance-to-mean ratio of counts.

    It is the larger of two estimates. The median difference between neighboring time windows ignores
    seasonality and jumps, but misses long or heavy visits. A half-hour mean captures those, and is capped at
    _MOST times the median.
    """

    def __init__(self) -> None:
        # The median, its window count, the mean squared deviation, and that mean's expected value.
        self.state: F64 = np.array([1.0, 0.0, 0.0, 0.0])

    @property
    def factor(self) -> float:
        median, _, mean_square, mean_expected = self.state.tolist()
        return float(max(1.0, median, mean_square / mean_expected if mean_expected else 1.0))

    def add_window_count(self, examples: float, before: F64) -> None:
        """Add a normal time window's example count. `before` has the last 12 (or NaN), newest first."""
        median, windows, mean_square, mean_expected = self.state.tolist()

        # The difference of two Poisson counts has their sum as its variance.
        both = examples + before[0]
        if both >= _LEAST_EXAMPLES:
            windows += 1
            square = np.array((examples - before[0]) ** 2 / both)
            median = float(update_running_median(np.array(median), square, windows))

        # Compare an earlier count with the mean of those _STAY windows before and after it, which cancels a trend.
        middle = before[_STAY - 1]
        oldest = before[2 * _STAY - 1]
        if not np.isnan(oldest):
            deviation = middle - (examples + oldest) / 2
            poisson_variance = middle + (examples + oldest) / 4
            season = _SEASON * (examples + 2 * middle + oldest) / 4
            unexplained = max(deviation**2 - season**2, 0.0)
            capped = min(unexplained, _MOST * median * poisson_variance)
            mean_square += _WEIGHT * (capped - mean_square)
            mean_expected += _WEIGHT * (poisson_variance - mean_expected)

        self.state = np.array([median, windows, mean_square, mean_expected])


def update_running_median(median: F64, squares: F64, windows: float) -> F64:
    """Update a running median estimate of the variance ratio, given normalized squared differences.

    `windows` counts the updates including this one. NaN is ignored, and the result is at least 1.
    """
    step = max(_STEP, 0.5 / float(np.sqrt(windows)))
    direction = np.nan_to_num(np.sign(squares / _MEDIAN_SQUARE - median))
    updated: F64 = np.maximum(1.0, median * np.exp(step * direction))
    return updated
