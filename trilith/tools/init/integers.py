"""Decide from a sample whether a column's integers are IDs, quantities or both.

Neighboring values of a quantity have similar labels or similar frequencies. Each ID has an effect of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.tools.init.pairs import error_reduction, rank_labels

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64

# A numeric input is a float32, which confuses larger integers.
EXACT = 2**24
# Progressive validation later scores these labels, so evidence must be this far above chance.
_DEVIATIONS = 4
# Pair counts distinguish the numbers below this even if they are a numeric feature.
_SMALL = 512
# The cap on one value's jump in frequency, so that a single spike, as at 0, does not decide.
_LARGEST_JUMP = 30

# Integers are far apart if the largest is this many times their count. A few values can be so by chance, and must be
# larger.
_SPARSE_RANGE_PER_VALUE = 50
_FEW_VALUES = 20
# Two values fit any order.
_FEWEST_ORDERED_VALUES = 3
# Fisher's z = atanh(r) * sqrt(n - 3) needs n > 3, inputs that vary, and |r| < 1.
_FEWEST_PAIRS = 4
_LEAST_DEVIATION = 1e-9
_LARGEST_CORRELATION = 0.999


def supported_kinds(numbers: F64, labels: F64 | None, *, is_stream_start: bool) -> list[str]:
    """Return "categorical", "numeric" or both. NaN is a missing number or label.

    is_stream_start: Whether the sample is only the first batch of a stream, and so cannot rule out a kind by lack of evidence.
    """
    values, counts = np.unique(numbers[np.isfinite(numbers)], return_counts=True)
    has_trend, has_own_effects = (False, False) if labels is None else _effects(numbers, labels)
    if not has_trend and _are_hashes(values):
        return ["categorical"]

    # Embeddings of rare values only add noise, and small numbers need them the least.
    largest = np.abs(values).max()
    least_records_per_value = 20 if largest < _SMALL else 2
    is_rare = counts.mean() < least_records_per_value and largest < EXACT
    if is_stream_start or (labels is None and not is_rare):
        return ["categorical", "numeric"]

    # Without any sign of a quantity, the integers are IDs. With one, they are also IDs if single values stand out.
    if not (has_trend or is_rare or _has_smooth_density(values, counts)):
        return ["categorical"]
    if has_own_effects or (not has_trend and _has_jumping_counts(counts)):
        return ["categorical", "numeric"]
    return ["numeric"]


def _has_smooth_density(values: F64, counts: I64) -> bool:
    """Return whether neighboring values have similar frequencies, as those of a quantity do."""
    log_density = np.log(counts[1:] / np.diff(values))
    return _z_score(log_density[1:], log_density[:-1]) > _DEVIATIONS


def _has_jumping_counts(counts: I64) -> bool:
    """Return whether frequencies differ between neighbors far more than by chance, as those of codes do."""
    inner = counts[1:-1]
    neighbor_mean = (counts[2:] + counts[:-2]) / 2
    # The squared difference over its variance for Poisson counts. By chance, its mean is about 1.
    jumps = (inner - neighbor_mean) ** 2 / (inner + neighbor_mean / 2)
    # The sum must exceed twice its value by chance, by more than one jump can contribute.
    return bool(np.minimum(jumps, _LARGEST_JUMP).sum() > 2 * len(jumps) + _LARGEST_JUMP)


def _are_hashes(values: F64) -> bool:
    """Return whether distinct integers lie far apart, evenly from 0 on, and without a common unit."""
    sizes = np.sort(np.abs(values))
    count = len(sizes)
    largest = sizes[-1]
    are_far_apart = largest >= (EXACT if count < _FEW_VALUES else _SPARSE_RANGE_PER_VALUE * count)
    are_round = not (sizes % 10).any()
    if are_round or not are_far_apart:
        return False

    # The Kolmogorov-Smirnov test compares the sorted sizes with evenly spaced ones.
    distance = np.abs(sizes / largest - np.arange(1, count + 1) / count).max()
    return bool(distance < 2 / np.sqrt(count))


def _effects(numbers: F64, labels: F64) -> tuple[bool, bool]:
    """Return whether the labels follow the order of the values, and whether single values add to that."""
    known = np.isfinite(numbers + labels)  # the sum is NaN if either is missing
    _, codes, counts = np.unique(numbers[known], return_inverse=True, return_counts=True)
    if len(counts) < _FEWEST_ORDERED_VALUES:
        return False, False
    residuals = rank_labels(labels[known])
    residuals = residuals - residuals.mean()

    # Each value is one observation, so that a frequent ID cannot pass for a trend.
    # `ranks` has each value's middle rank, from -0.5 to 0.5. Dividing a sum of residuals by the root of its count
    # gives all `effects` the same variance by chance.
    scale = np.sqrt(counts)
    ranks = (counts.cumsum() - counts / 2) / len(codes) - 0.5
    effects = np.bincount(codes, residuals) / scale
    monotonic_z = abs(_z_score(effects, ranks))
    neighbor_z = _z_score(effects[1:], effects[:-1])
    has_trend = max(monotonic_z, neighbor_z) > _DEVIATIONS

    # Fit a polynomial of the rank, with one more degree for every six values. `curve` is its mean residual for each
    # value. Values have effects of their own if their group means still reduce the error that the curve leaves.
    degree = min(1 + len(counts) // 6, 5)
    powers = np.vander(ranks, degree + 1)
    curve = powers @ np.linalg.lstsq(powers * scale[:, None], effects, rcond=None)[0]
    has_own_effects = error_reduction(codes, residuals - curve[codes]) > 0
    return has_trend, has_own_effects


def _z_score(first: F64, second: F64) -> float:
    """Return by how many standard deviations a correlation exceeds 0, using Fisher's transformation."""
    if len(first) < _FEWEST_PAIRS or min(first.std(), second.std()) < _LEAST_DEVIATION:
        return 0.0
    return float(
        np.arctanh(_LARGEST_CORRELATION * np.corrcoef(first, second)[0, 1])
        * np.sqrt(len(first) - 3)
    )
