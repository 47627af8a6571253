"""Per-example measures of the order within slates, which ignore the offset and scale of the scores.

All arrays have shape [n]. If each example is alone in its slate, the examples count as one slate.
"""

import numpy as np

from trilith.base.arrays import F32, F64, I64, Bool


def slate_ranks(scores: F32, slates: I64) -> F32:
    """Return each score's rank in its slate, between 0 and 1. It is NaN for an unknown or a slate's only score."""
    slates = renumber_slates(slates)
    is_known = ~np.isnan(scores)
    lowest = slates * len(scores)
    keys = lowest + np.unique(scores, return_inverse=True)[1]
    search = np.sort(keys).searchsorted
    sizes = np.bincount(slates, is_known)[slates]
    below = (search(keys) + search(keys, "right")) / 2 - search(lowest)
    return (below / np.where(is_known & (sizes > 1), sizes, np.nan)).astype(np.float32)


def is_relevant(labels: F32, slates: I64) -> Bool:
    """Return whether each label is above the mean of its slate."""
    return labels > _slate_means(labels, slates, ~np.isnan(labels))


def ranking_errors(scores: F32, labels: F32, slates: I64) -> F64:
    """Return 1 minus the AUC of each example's slate, or NaN if it has none. The mean is 1 - GAUC."""
    is_known = ~np.isnan(scores + labels)
    ranks = slate_ranks(np.where(is_known, scores, np.nan), slates)
    relevant = is_relevant(np.where(is_known, labels, np.nan), slates)
    high, low = (_slate_means(ranks, slates, rows) for rows in (relevant, is_known & ~relevant))
    return np.where(is_known, (0.5 + low - high).clip(0, 1), np.nan)


def _slate_means(values: F32, slates: I64, is_counted: Bool) -> F64:
    slates = renumber_slates(slates)
    sums, counts = (np.bincount(slates, np.where(is_counted, x, 0)) for x in (values, 1))
    return (sums / np.where(counts, counts, np.nan))[slates]


def renumber_slates(slates: I64) -> I64:
    distinct, numbers = np.unique(slates, return_inverse=True)
    return numbers * (len(distinct) < len(slates))
