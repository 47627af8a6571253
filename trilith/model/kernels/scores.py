"""Kernels that transform numeric features to a standard normal distribution, using their quantiles."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import gil_kernel, inlined, kernel, with_signature
from trilith.ps.kernels.intrinsics import load

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64

# The steps of a binary search among the 15 quantiles.
_STEPS = (8, 4, 2, 1)


@inlined
def _write_scores(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    """Implement normal_scores(), which describes the arguments."""
    n = len(values)
    q = len(scores)
    for i in range(n):
        for column in range(values.shape[1]):
            out[i, column] = values[i, column]

    for c in range(len(columns)):
        column = columns[c]
        count = quantiles[c, 0]
        knots = quantiles[c, 1:]
        if count <= 0:
            for i in range(n):
                out[i, column] = np.float32(0)
            continue

        # Set level[i] to the score of quantile i. A run of equal quantiles gets the mean of their scores.
        begin = 0
        while begin < q:
            end = begin + 1
            while end < q and knots[end] <= knots[begin]:
                end += 1
            mean = np.float32(0)
            for i in range(begin, end):
                mean += scores[i]
            for i in range(begin, end):
                level[i] = mean / np.float32(end - begin)
            begin = end

        lowest_score = scores[0]
        highest_score = scores[q - 1]
        for i in range(n):
            # Nothing here branches, because the processor cannot predict a value's quantile.
            x = values[i, column]
            above = np.int64(0)
            for step in _STEPS:  # find the first quantile that is not below x
                above += step * np.int64(load(knots, above + step - 1) < x)
            above = min(above, np.int64(q - 1))
            below = max(above - 1, np.int64(0))

            # Interpolate between the two quantiles, clamp outside their range, and map NaN to 0.
            low, high = load(knots, below), load(knots, above)
            lower, upper = load(level, below), load(level, above)
            score = upper if high == x else lower + (x - low) / (high - low) * (upper - lower)
            score = highest_score if x > knots[q - 1] else score
            score = lowest_score if x < knots[0] else score
            out[i, column] = score if x == x else np.float32(0)


@with_signature(matrices="values quantiles out")
@kernel
def normal_scores(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    """Copy `values` (float32[n, k]) to `out`, replacing the given columns with their normal scores.

    columns: int64[c].
    quantiles: float32[c, 1 + q], a count followed by the quantile at each of `scores` (float32[q], ascending,
        q = 15).
    level: float32[q], scratch. Scores are interpolated between quantiles and clamped outside them. A value
        equal to several quantiles gets the mean of their scores. NaN maps to 0, as does every value of a
        column whose count is 0.
    """
    _write_scores(values, columns, quantiles, scores, level, out)


@with_signature(matrices="values quantiles out")
@gil_kernel
def normal_scores_small(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    """Run normal_scores() without releasing the GIL, for small inputs."""
    _write_scores(values, columns, quantiles, scores, level, out)
