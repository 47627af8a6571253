"""By how much windows differ more than if every example came by itself: visitors send several, which are alike."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# A visitor may stay for so many windows.
_STAY = 6
# What a season does to counts in that time, as a share of them, that a straight line does not.
_SEASON = 0.05
_WEIGHT, _STEP = 0.01, 0.03
# What goes further than so many times the median is a jump of the rate, and no visitor.
_MOST = 10.0
# The median of the square of what is normally distributed.
_MEDIAN_SQUARE = 0.455
# Of fewer examples, counts of neighbours say nothing.
_LEAST_EXAMPLES = 10.0


class Clumps:
    """size: examples of a visitor, 1 or more: the variance of counts over their mean.

    Counts of neighbouring windows differ by chance alone, whatever the season; the median of that knows no jumps, but not
    visitors who stay for long or send far more than others either. The mean over half an hour does, and may be at most _MOST
    times as much.
    """

    def __init__(self) -> None:
        # The median; of how many windows; then the means of squares, and of what these would be by chance.
        self.state: F64 = np.array([1.0, 0.0, 0.0, 0.0])

    @property
    def size(self) -> float:
        median, _, squares, by_chance = self.state.tolist()
        return float(max(1.0, median, squares / by_chance if by_chance else 1.0))

    def count(self, examples: float, before: F64) -> None:
        """A good window had so many examples. before: float64[12], those before it, the newest first; NaN: none."""
        median, windows, *means = self.state.tolist()
        both = examples + before[0]
        if both >= _LEAST_EXAMPLES:
            windows += 1
            square = np.array((examples - before[0]) ** 2 / both)
            median = float(moved_median(np.array(median), square, windows))
        middle, oldest = before[_STAY - 1], before[2 * _STAY - 1]
        if not np.isnan(oldest):
            away, by_chance = middle - (examples + oldest) / 2, middle + (examples + oldest) / 4
            season = _SEASON * (examples + 2 * middle + oldest) / 4
            squares = min(max(away**2 - season**2, 0.0), _MOST * median * by_chance)
            means = [
                one + _WEIGHT * (new - one)
                for one, new in zip(means, (squares, by_chance), strict=True)
            ]
        self.state = np.array([median, windows, *means])


def moved_median(median: F64, squares: F64, windows: float) -> F64:
    """The running median of squared differences that are 1 on average by chance, 1 at least; NaN changes nothing.

    windows: how many there were, this one included: the first ones count more.
    """
    step = max(_STEP, 0.5 / float(np.sqrt(windows)))
    further = np.nan_to_num(np.sign(squares / _MEDIAN_SQUARE - median))
    found: F64 = np.maximum(1.0, median * np.exp(step * further))
    return found
