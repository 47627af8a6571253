"""Kernels that transform numeric features to a standard normal distribution, using their quantiles."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import brief_kernel, called_with, inlined, kernel

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64


@inlined
def _write_scores(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    n, q = len(values), len(scores)
    for i in range(n):
        for column in range(values.shape[1]):
            out[i, column] = values[i, column]
    for c in range(len(columns)):
        column = columns[c]
        known = quantiles[c, 1:]
        if quantiles[c, 0] <= 0:
            for i in range(n):
                out[i, column] = np.float32(0)
            continue
        begin = 0
        while begin < q:  # average the scores that share a quantile
            end = begin + 1
            while end < q and known[end] <= known[begin]:
                end += 1
            mean = np.float32(0)
            for i in range(begin, end):
                mean += scores[i]
            for i in range(begin, end):
                level[i] = mean / np.float32(end - begin)
            begin = end
        for i in range(n):
            x = values[i, column]
            if x != x:
                out[i, column] = np.float32(0)
            elif x < known[0]:
                out[i, column] = scores[0]
            elif x > known[q - 1]:
                out[i, column] = scores[q - 1]
            else:
                above, left = 0, q  # the first quantile that is not below x
                while left > 0:
                    half = left >> 1
                    if known[above + half] < x:
                        above += half + 1
                        left -= half + 1
                    else:
                        left = half
                if known[above] == x or above == 0:
                    out[i, column] = level[above]
                else:
                    low, high = known[above - 1], known[above]
                    share = (x - low) / (high - low)
                    out[i, column] = level[above - 1] + share * (level[above] - level[above - 1])


@called_with(matrices="values quantiles out")
@kernel
def normal_scores(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    """Copy `values` (float32[n, k]) to `out`, replacing the given columns with their normal scores.

    columns: int64[c]. quantiles: float32[c, 1 + q], a count followed by the quantile at each of `scores`
        (float32[q], ascending). level: float32[q], scratch. Scores are interpolated between quantiles and
        clamped outside them. A value equal to several quantiles gets the mean of their scores. NaN maps to 0,
        as does every value of a column whose count is 0.
    """
    _write_scores(values, columns, quantiles, scores, level, out)


@called_with(matrices="values quantiles out")
@brief_kernel
def normal_scores_of_few(
    values: F32, columns: I64, quantiles: F32, scores: F32, level: F32, out: F32
) -> None:
    """Run normal_scores() without releasing the GIL, for small inputs."""
    _write_scores(values, columns, quantiles, scores, level, out)
