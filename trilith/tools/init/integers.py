"""Decide from a sample whether a column's integers are IDs, quantities or both.

Neighboring values of a quantity have similar labels or similar frequencies. Each ID has an effect of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.tools.init.pairs import error_reduction, rank_labels

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# A numeric input is a float32, which confuses larger integers.
EXACT = 2**24
# Progressive validation later scores these labels, so evidence must be this far above chance.
_DEVIATIONS = 4


def supported_kinds(numbers: F64, labels: F64 | None, *, may_recur: bool) -> list[str]:
    """Return "categorical", "numeric" or both. NaN is a missing number or label.

    may_recur: Whether the sample may be the start of a stream, and so cannot rule out a kind by lack of evidence.
    """
    values, counts = np.unique(numbers[np.isfinite(numbers)], return_counts=True)
    has_trend, has_own_effects = (False, False) if labels is None else _effects(numbers, labels)
    if not has_trend and _are_hashes(values):
        return ["categorical"]
    # Embeddings of rare values only add noise, and pair counts already tell numbers below 512 apart.
    largest = np.abs(values).max()
    is_rare = counts.mean() < (20 if largest < 512 else 2) and largest < EXACT
    if may_recur or (labels is None and not is_rare):
        return ["categorical", "numeric"]
    density = np.log(counts[1:] / np.diff(values))
    if not (has_trend or is_rare or _z_score(density[1:], density[:-1]) > _DEVIATIONS):
        return ["categorical"]
    # The frequencies of codes jump between neighbors. By chance, these terms have a mean of about 1.
    around = (counts[2:] + counts[:-2]) / 2
    jumps = (counts[1:-1] - around) ** 2 / (counts[1:-1] + around / 2)
    has_jumps = not has_trend and np.minimum(jumps, 30).sum() > 2 * len(jumps) + 30
    return ["categorical", "numeric"] if has_own_effects or has_jumps else ["numeric"]


def _are_hashes(values: F64) -> bool:
    """Return whether distinct integers lie far apart, evenly from 0 on, and without a common unit."""
    sizes = np.sort(np.abs(values))
    count = len(sizes)
    largest = sizes[-1]
    if largest < (EXACT if count < 20 else 50 * count) or not (sizes % 10).any():
        return False
    distance = np.abs(sizes / largest - np.arange(1, count + 1) / count).max()
    return bool(distance < 2 / np.sqrt(count))  # the Kolmogorov-Smirnov test


def _effects(numbers: F64, labels: F64) -> tuple[bool, bool]:
    """Return whether the labels follow the order of the values, and whether single values add to that."""
    known = np.isfinite(numbers + labels)
    _, codes, counts = np.unique(numbers[known], return_inverse=True, return_counts=True)
    if len(counts) < 3:
        return False, False
    residuals = rank_labels(labels[known])
    residuals = residuals - residuals.mean()
    # Each value is one observation, so that a frequent ID cannot pass for a trend.
    scale = np.sqrt(counts)
    ranks = (counts.cumsum() - counts / 2) / len(codes) - 0.5
    effects = np.bincount(codes, residuals) / scale
    trend = max(abs(_z_score(effects, ranks)), _z_score(effects[1:], effects[:-1]))
    powers = np.vander(ranks, min(2 + len(counts) // 6, 6))
    curve = powers @ np.linalg.lstsq(powers * scale[:, None], effects, rcond=None)[0]
    return trend > _DEVIATIONS, error_reduction(codes, residuals - curve[codes]) > 0


def _z_score(first: F64, second: F64) -> float:
    """Return by how many standard deviations a correlation exceeds 0, using Fisher's transformation."""
    if len(first) < 4 or min(first.std(), second.std()) < 1e-9:
        return 0.0
    return float(np.arctanh(0.999 * np.corrcoef(first, second)[0, 1]) * np.sqrt(len(first) - 3))
