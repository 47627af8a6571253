"""Delay compensation, which corrects embedding gradients that were computed from stale weights (ADR 0070).

Other workers may update a row between a pull and the push of its gradient g. To second order, the gradient is
now g + H (w_now - w_pulled), and g g^T estimates the Hessian H (Zheng et al. 2017, arXiv 1609.08326). The
result is a multiple of g, so a push needs only one more float per row: the dot product of g and the pulled
row.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.messages import RowGradients

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# The curvature of the logistic loss is at most this for each example.
_MOST_CURVATURE = np.float32(0.25)
# The estimate is rough for a large move, so the correction may at most reverse a gradient or double it.
_LEAST_FACTOR, _MOST_FACTOR = np.float32(-1.0), np.float32(2.0)


def projections(grads: F32, rows: F32) -> F32:
    """Return the dot product of each gradient and its row: float32[n] from two float32[n, width]."""
    found: F32 = np.einsum("ij,ij->i", grads, rows)
    return found


def compensated(gradients: RowGradients, rows: F32, fields: int) -> RowGradients:
    """Correct stale gradients for the change in their embeddings since the worker read them.

    fields: The number of embeddings per example. All are assumed to have shifted the logit equally.
    """
    if gradients.projections is None:
        return gradients
    grads, counts = gradients.grads, gradients.counts
    with np.errstate(all="ignore"):
        moved = projections(grads, rows) - gradients.projections
        # If all errors have one sign, the squared gradient overestimates the curvature.
        share = np.minimum(_MOST_CURVATURE * counts.astype(np.float32) / grads[:, 0] ** 2, 1)
        factors = np.nan_to_num(1 + np.float32(fields) * share * moved, nan=1.0)
    factors = np.clip(factors, _LEAST_FACTOR, _MOST_FACTOR)
    return RowGradients(gradients.fids, grads * factors[:, None], counts)
