"""Confidence intervals by a jackknife over consecutive blocks of the stream (Efron and Stein 1981).

Differences between models drift as the models train. To avoid counting that trend as noise, the variance uses
only differences between neighboring blocks (von Neumann et al. 1941).
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64


def leave_one_out_sums(values: F64) -> F64:
    """Return the total of n data blocks, then the n totals that each omit one block: float64[1 + n, ...]."""
    total = values.sum(axis=0, keepdims=True)
    return np.concatenate([total, total - values])


def jackknife_margin(without_each: F64, *, level: float) -> float:
    """Return the half-width of a metric's confidence interval at `level`, such as 0.95.

    `without_each` is the metric without each of n blocks, in stream order. n must be at least 8.
    """
    n = len(without_each)
    # Half the sum of squared successive differences replaces the usual sum of squared deviations from the mean.
    variance = (n - 1) / n * float(np.square(np.diff(without_each)).sum()) / 2
    # Successive differences overlap, so they have about 2n/3 degrees of freedom.
    return student_t_quantile(level, 2 * n // 3) * math.sqrt(variance)


def student_t_quantile(level: float, freedom: int) -> float:
    """Return the two-sided quantile of Student's t, to about 0.01 for 5 or more degrees of freedom.

    Uses the expansion around the normal distribution (Abramowitz and Stegun 26.7.5).
    """
    z = NormalDist().inv_cdf(0.5 + level / 2)
    n = float(freedom)
    terms = (
        z,
        (z**3 + z) / 4 / n,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96 / n**2,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384 / n**3,
        (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / 92_160 / n**4,
    )
    return math.fsum(terms)
