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
# The update rate of the moving averages.
_WEIGHT = 0.01
# The smallest relative step of a running median.
_STEP = 0.03
# A squared deviation beyond this many times the median is a change of rate rather than one visitor.
_MOST = 10.0
# The median of a squared standard normal variable.
_MEDIAN_SQUARE = 0.455
# With fewer examples, the counts of neighboring windows are uninformative.
_LEAST_EXAMPLES = 10.0


class Overdispersion:
    """A running estimate of the examples per visitor (`factor`), as the variance-to-mean ratio of counts.

    That ratio is 1 for independent examples, whose counts are Poisson, and k if each visitor sends k examples at once.
    The result is the larger of two estimates:

    - A running median of the squared differences between neighboring windows. It ignores seasonality and jumps, but
      misses long or heavy visits.
    - A moving average of the squared deviations between windows that are _STAY apart. It captures those visits. Each
      of its terms is capped at _MOST times what the first estimate predicts.
    """

    def __init__(self) -> None:
        # The state is the running median, the number of windows that updated it, the moving average of the squared
        # deviations, and the value that this average would have for Poisson counts.
        self.state: F64 = np.array([1.0, 0.0, 0.0, 0.0])

    @property
    def factor(self) -> float:
        median, _, mean_square, mean_expected = self.state.tolist()
        return float(max(1.0, median, mean_square / mean_expected if mean_expected else 1.0))

    def add_window_count(self, examples: float, before: F64) -> None:
        """Add the example count of a normal time window.

        before: The counts of the previous 2 * _STAY windows, newest first. An unknown count is NaN.
        """
        median, windows, mean_square, mean_expected = self.state.tolist()

        # The difference of two Poisson counts has their sum as its variance.
        pair_total = examples + before[0]
        if pair_total >= _LEAST_EXAMPLES:  # false if the previous count is NaN
            windows += 1
            square = np.array((examples - before[0]) ** 2 / pair_total)
            median = float(update_running_median(np.array(median), square, windows))

        # Compare an earlier count with the mean of those _STAY windows before and after it, which cancels a trend.
        middle = before[_STAY - 1]
        oldest = before[2 * _STAY - 1]
        if not np.isnan(oldest):
            deviation = middle - (examples + oldest) / 2
            # A Poisson count is its own variance, and halving a count divides that variance by 4.
            poisson_variance = middle + (examples + oldest) / 4
            seasonal_change = _SEASON * (examples + 2 * middle + oldest) / 4
            unexplained = max(deviation**2 - seasonal_change**2, 0.0)
            capped = min(unexplained, _MOST * median * poisson_variance)
            mean_square += _WEIGHT * (capped - mean_square)
            mean_expected += _WEIGHT * (poisson_variance - mean_expected)

        self.state = np.array([median, windows, mean_square, mean_expected])


def update_running_median(median: F64, squares: F64, windows: float) -> F64:
    """Move a running estimate of the ratio of observed to expected variance one step toward a new observation.

    The steps have equal size in both directions, so the estimate settles at the median. The result is at least 1.

    squares: Squared differences, each divided by the variance that sampling alone would give it. NaN is ignored.
    windows: The number of updates, including this one. Early updates take larger steps.
    """
    step = max(_STEP, 0.5 / float(np.sqrt(windows)))
    direction = np.nan_to_num(np.sign(squares / _MEDIAN_SQUARE - median))
    updated: F64 = np.maximum(1.0, median * np.exp(step * direction))
    return updated
