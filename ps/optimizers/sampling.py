"""Choose the examples of a batch that a stacked regression fits (docs/design/optimizers.md#sampling)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import xxhash

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.ps.optimizers.links import LinkLoss

# This part of a sample ignores the errors, so that no example stands for too many others.
_UNIFORM = 0.25


def sample_by_error(loss: LinkLoss, logits: F32, share: float, key: bytes) -> tuple[I64, F32]:
    """Return the rows of at most about `share` of a batch, and the number of examples that each stands for.

    Large errors, such as those of rare labels, are preferred, as in local case-control sampling (Fithian and
    Hastie 2014). Weighted sums are unbiased. `key` identifies the batch, and its hash is the only randomness.
    """
    errors, _, _ = loss.derivatives(logits)
    weights = loss.weights
    error_sizes = np.abs(errors, dtype=np.float64)

    # Each example's probability mixes its relative weight and its relative error, which both average 1.
    chances = _UNIFORM * weights / (weights.mean() or 1)
    chances += (1 - _UNIFORM) * error_sizes / (error_sizes.mean() or 1)
    chances = np.minimum(share * chances, 1)

    # Systematic sampling takes an example whenever the running sum of the probabilities passes an integer.
    # Doing so in the order of the errors keeps their weighted sum nearly exact.
    order = np.argsort(errors)
    random_start = xxhash.xxh32_intdigest(key) / 2**32
    taken_so_far = np.floor(chances[order].cumsum() + random_start)
    is_taken = np.diff(taken_so_far, prepend=0) > 0

    rows = np.sort(order[is_taken])
    return rows, (weights[rows] / chances[rows]).astype(np.float32)
