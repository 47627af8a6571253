"""Confidence intervals by the jackknife (Efron and Stein 1981): what a figure would be without each block of the stream.

A model learns, so differences between models are large at first and change all along. That is no luck: only what neighbouring
blocks differ by counts as such (mean square successive difference; von Neumann et al. 1941).
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64


def sums_without_each(values: F64) -> F64:
    """Over the first axis, n blocks: in all, then without each: float64[1 + n, ...]."""
    total = values.sum(axis=0, keepdims=True)
    return np.concatenate([total, total - values])


def margin_of(without_each: F64, *, level: float) -> float:
    """How far a figure may be off on both sides, by what it is without each of n blocks, float64[n]: in order, 8 or more.

    level: of confidence, such as 0.95.
    """
    n = len(without_each)
    variance = (n - 1) / n * float(np.square(np.diff(without_each)).sum()) / 2
    # Successive differences overlap, and know as much as two thirds of them would.
    return student_t(level, 2 * n // 3) * math.sqrt(variance)


def student_t(level: float, freedom: int) -> float:
    """The two-sided quantile of Student's t, for 5 degrees of freedom or more, to a hundredth or so.

    By its expansion around the normal distribution (Abramowitz and Stegun 26.7.5).
    """
    z, n = NormalDist().inv_cdf(0.5 + level / 2), float(freedom)
    terms = (
        z,
        (z**3 + z) / 4 / n,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96 / n**2,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384 / n**3,
        (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / 92_160 / n**4,
    )
    return math.fsum(terms)
