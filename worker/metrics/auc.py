"""Compute the ROC AUC: the probability that a positive scores above a negative, with ties counting half."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, Bool


def exact_auc(scores: F32 | F64, labels: Bool, weights: I64 | None = None) -> float | None:
    """Return the exact AUC (the Mann-Whitney statistic) in O(n log n), or None if a class is missing.

    `scores` may be any monotone function of the probability. `weights` may have any unit, but must sum to
    less than 2^53.
    """
    values, codes = np.unique(scores, return_inverse=True)

    def total_by_score(is_of_class: Bool) -> I64:
        class_weights = None if weights is None else weights[is_of_class]
        return np.bincount(codes[is_of_class], class_weights, len(values)).astype(np.int64)

    auc, _ = binned_auc(total_by_score(~labels), total_by_score(labels))
    return auc


def binned_auc(negatives: I64, positives: I64) -> tuple[float | None, float | None]:
    """Return the AUC of binned scores and a bound on its error, or two Nones if a class is missing.

    The arguments are int64[bins] counts or weights by ascending score. A pair within one bin counts as a tie,
    so the bound is half the fraction of such pairs.
    """
    n_positives = int(positives.sum())
    n_negatives = int(negatives.sum())
    if n_positives == 0 or n_negatives == 0:
        return None, None

    # Products of counts exceed int64 in long streams; float64 keeps 15 digits.
    below = np.cumsum(negatives) - negatives
    won = float(np.dot(positives.astype(np.float64), below.astype(np.float64)))
    tied = float(np.dot(positives.astype(np.float64), negatives.astype(np.float64)))
    pairs = float(n_positives) * float(n_negatives)
    return (won + 0.5 * tied) / pairs, 0.5 * tied / pairs
