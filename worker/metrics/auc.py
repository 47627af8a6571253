"""Area under the ROC curve: the probability that a click scores above a non-click, ties half."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, Bool


def exact_auc(scores: F32 | F64, labels: Bool, weights: I64 | None = None) -> float | None:
    """The Mann-Whitney statistic by ranks, in O(n log n); None if one class is missing.

    scores: float[n], any monotone function of the probability. labels: bool[n]. weights: int64[n], how
    often each example counts, in any unit; None: once. Their sum is below 2^53.
    """
    values, codes = np.unique(scores, return_inverse=True)
    negatives, positives = (
        np.bincount(
            codes[chosen], None if weights is None else weights[chosen], minlength=len(values)
        ).astype(np.int64)
        for chosen in (~labels, labels)
    )
    return binned_auc(negatives, positives)[0]


def binned_auc(negatives: I64, positives: I64) -> tuple[float | None, float | None]:
    """AUC of examples of which only the bin is known, and a bound of its error.

    negatives, positives: int64[bins], counts or weights by ascending score. A pair within a bin counts as a
    tie, one half; exactly it may count anything from 0 to 1, so the bound is half the share of such
    pairs. Both results are None if one class is missing.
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
