"""Per-example measures of the order within slates, which ignore the offset and scale of the scores.

All arrays have shape [n]. If each example is alone in its slate, the examples count as one slate.
"""

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, Bool


def slate_ranks(scores: F32, slates: I64) -> F32:
    """Return each score's rank in its slate, between 0 and 1. Two different scores get the ranks 0.25 and 0.75.

    The rank is NaN if the score is NaN, or if it is the only known score of its slate.
    """
    slates = renumber_slates(slates)
    is_known = ~np.isnan(scores)
    sizes = np.bincount(slates, is_known)[slates]

    # Give each slate its own range of keys, so that one sort orders the examples by slate and then by score.
    _, score_order = np.unique(scores, return_inverse=True)
    lowest_keys = slates * len(scores)
    keys = lowest_keys + score_order
    sorted_keys = np.sort(keys)

    # Tied scores share the middle of their positions.
    positions = (sorted_keys.searchsorted(keys) + sorted_keys.searchsorted(keys, "right")) / 2
    slate_begins = sorted_keys.searchsorted(lowest_keys)
    ranks = positions - slate_begins  # NaN sorts last in its slate, so it shifts no known score
    return (ranks / np.where(is_known & (sizes > 1), sizes, np.nan)).astype(np.float32)


def is_relevant(labels: F32, slates: I64) -> Bool:
    """Return whether each label is above the mean of its slate."""
    return labels > _slate_means(labels, slates, ~np.isnan(labels))


def ranking_errors(scores: F32, labels: F32, slates: I64) -> F64:
    """Return 1 minus the AUC of each example's slate, or NaN if it has none. The mean is 1 - GAUC."""
    is_known = ~np.isnan(scores + labels)
    ranks = slate_ranks(np.where(is_known, scores, np.nan), slates)
    relevant = is_relevant(np.where(is_known, labels, np.nan), slates)

    # AUC = 0.5 + the mean rank of the relevant examples - the mean rank of the others.
    relevant_rank = _slate_means(ranks, slates, relevant)
    other_rank = _slate_means(ranks, slates, is_known & ~relevant)
    return np.where(is_known, (0.5 + other_rank - relevant_rank).clip(0, 1), np.nan)


def _slate_means(values: F32, slates: I64, is_counted: Bool) -> F64:
    """Return, for each example, the mean of the counted values in its slate, or NaN if there are none."""
    slates = renumber_slates(slates)
    sums = np.bincount(slates, np.where(is_counted, values, 0))
    counts = np.bincount(slates, is_counted)
    return (sums / np.where(counts, counts, np.nan))[slates]


def renumber_slates(slates: I64) -> I64:
    """Number the slates from 0. If each example is alone in its slate, all get the number 0."""
    distinct, numbers = np.unique(slates, return_inverse=True)
    return numbers if len(distinct) < len(slates) else np.zeros_like(numbers)
