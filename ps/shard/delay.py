"""Delay compensation, which corrects embedding gradients that were computed from stale weights (docs/design/parallel-training.md#delay).

Other workers may update a row between a pull and the push of its gradient g. To second order, the gradient is
now g + H (w_now - w_pulled), and g g^T estimates the Hessian H (Zheng et al. 2017, arXiv 1609.08326). The
result is a multiple of g, so a push needs only one more float per row: the dot product of g and the pulled
row.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.ps.messages import RowGradients
from trilith.ps.state.kernels.delay import compensate, write_dot_products

if TYPE_CHECKING:
    from trilith.base.arrays import F32


def row_dot_products(grads: F32, rows: F32) -> F32:
    """Return the dot product of each gradient and its row: float32[n] from two float32[n, width]."""
    products = np.empty(len(grads), np.float32)
    flat = as_kernel_input(rows).reshape(grads.size)
    write_dot_products(as_kernel_input(grads).ravel(), flat, grads.shape[1], products)
    return products


def correct_stale_gradients(gradients: RowGradients, rows: F32, fields: int) -> RowGradients:
    """Correct stale gradients for the change in their embeddings since the worker read them.

    rows: The current embeddings, which this function overwrites. Call Table.check() on the gradients first.
    fields: The number of embeddings per example. All are assumed to have shifted the logit equally.
    """
    projections = gradients.projections  # each gradient's dot product with its pulled row
    if projections is None:
        return gradients
    grads = as_kernel_input(gradients.grads)
    counts = as_kernel_input(gradients.counts)
    flat = rows.ravel()
    # The kernel replaces the rows in `flat` with the corrected gradients.
    compensate(grads.ravel(), flat, rows.shape[1], counts, as_kernel_input(projections), fields)
    corrected = flat.reshape(grads.shape)
    return RowGradients(
        gradients.fids, corrected, counts, None, gradients.occurrences, gradients.row_kinds
    )


def warm_up_compensation() -> None:
    """Compile or load the kernels."""
    rows = np.ones((1, 1), np.float32)
    counts = np.ones(1, np.uint32)
    compensate(rows[0], rows[0], 1, counts, row_dot_products(rows, rows), 1)
