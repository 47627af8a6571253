"""Choose the decision stumps of the stacked regression (ps.optimizers.stacking) by gradient boosting."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.optimizers.kernels.stacking import INPUTS, add_to_bins, write_bins

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32

# The number of bins, the fewest examples on each side of a stump, the L2 penalty and the shrinkage.
_BINS = 32
_LEAST_SIDE = 40
_PENALTY = 5.0
_SHRINKAGE = 0.5
# The bins' thresholds are the quantiles of every _THINNING-th example.
_THINNING = 2


def boost_stumps(samples: F32, errors: F32, curvatures: F32) -> Iterator[tuple[int, float, float]]:
    """Yield stumps by gradient boosting, until no split gains anything. This changes `errors` in place.

    Each stump is the index of its input, its threshold, and the share of the curvature that lies above the threshold.
    Arrays about splits have the shape [inputs, _BINS - 1]. Split j puts the bins up to j below its threshold.
    """
    values = samples[1 + INPUTS :]
    n = samples.shape[1]
    sorted_values = np.sort(values[:, ::_THINNING], axis=1)
    quantile_positions = np.arange(1, _BINS) * sorted_values.shape[1] // _BINS
    thresholds = sorted_values[:, quantile_positions].copy()
    # The last of an input's bins holds its missing values, which belong to neither side.
    bins = np.empty(values.shape, np.uint8)
    write_bins(values, thresholds, bins)
    by_example = bins.T.copy()

    def sums_below_and_above(amounts: F32) -> tuple[F32, F32]:
        """Return the sums of the examples' `amounts` (float32[n]) below and above every threshold."""
        sums = np.zeros((len(values), _BINS + 1), np.float32)
        add_to_bins(by_example, amounts, sums)
        running = sums[:, :_BINS].cumsum(axis=1)
        return running[:, :-1], running[:, -1:] - running[:, :-1]

    count_below, count_above = sums_below_and_above(np.ones(n, np.float32))
    is_allowed = np.minimum(count_below, count_above) >= _LEAST_SIDE
    mass_below, mass_above = (mass + _PENALTY for mass in sums_below_and_above(curvatures))
    while True:
        # A split gains G_below^2 / H_below + G_above^2 / H_above - G^2 / H, for sums of errors G and of curvatures H.
        # Each H includes the penalty once.
        below, above = sums_below_and_above(errors)
        unsplit = (below + above) ** 2 / (mass_below + mass_above - _PENALTY)
        gains = np.where(is_allowed, below**2 / mass_below + above**2 / mass_above - unsplit, 0)
        best = divmod(int(gains.argmax()), _BINS - 1)
        input_index, split = best
        if gains[best] <= 0:
            return

        is_allowed[best] = False
        share_above = mass_above[best] / (mass_below[best] + mass_above[best])
        yield input_index, float(thresholds[best]), float(share_above)

        # Take a shrunken Newton step on each side, and update the errors to first order. Missing values do not move.
        is_above = bins[input_index] > split
        is_present = bins[input_index] < _BINS
        steps = np.where(is_above, above[best] / mass_above[best], below[best] / mass_below[best])
        errors -= _SHRINKAGE * curvatures * steps * is_present
