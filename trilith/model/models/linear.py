"""The linear part that models share: a bias and a weight for every dense input."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.model import DenseShape
from trilith.ps.optimizers import kalman

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout

LINEAR = kalman.LINEAR
# No feature has an empty name.
_BIAS = ("", 1)


def linear_shape(layout: FeatureLayout) -> DenseShape:
    """Return the shape of the linear variable: float32[1 + dense_width], bias first, initially zero."""
    parts = (_BIAS, *((name, 1) for name in layout.numbers))
    return DenseShape((len(parts),), parts=(parts,))


def linear_logits(weights: F32, dense: F32, precise: bool = False) -> F32:
    """Return bias + dense @ w as a new float32[n]. weights: float32[1 + D], bias first. dense: [n, D]."""
    logits = np.empty(len(dense), np.float32)
    logits.fill(weights[0])
    if dense.shape[1]:
        # In float32, the rounding depends on the batch size, which shows in the large terms of a regression.
        logits += dense @ (weights[1:].astype(np.float64) if precise else weights[1:])
    return logits


def linear_shift(rows: Collection[F32], weights: F32) -> F32:
    """Return the change of the linear variable whose bias takes over these constant rows [w | v] and their products."""
    shift = np.zeros_like(weights)
    shift[0] = sum(row[0] for row in rows)
    shift[0] += sum(first[1:] @ second[1:] for first, second in combinations(rows, 2))
    return shift


def linear_gradient(dlogits: F32, dense: F32) -> F32:
    """Return the gradient of the linear weights (float32[1 + D]), averaged over the batch."""
    grad = np.empty(1 + dense.shape[1], np.float32)
    grad[0] = dlogits.sum()
    grad[1:] = dlogits @ dense
    grad *= np.float32(1.0 / max(len(dlogits), 1))
    return grad
