"""The kernels of delay compensation (ps.shard.delay). `grads` and `rows` are float32[n * width]."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, U32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import load, store

_ONE = np.float32(1.0)
# The curvature of the logistic loss is at most this for each example.
_MOST_CURVATURE = np.float32(0.25)
# The estimate is rough for a large move, so the correction may at most reverse a gradient or double it.
_LEAST_FACTOR, _MOST_FACTOR = np.float32(-1.0), np.float32(2.0)


@inlined
def _dot(grads: F32, rows: F32, at: Int, width: Int) -> np.float32:
    total = np.float32(0.0)
    for j in range(at, at + width):
        total += load(grads, j) * load(rows, j)
    return total


@kernel
def write_dot_products(grads: F32, rows: F32, width: Int, out: F32) -> None:
    """Write the dot product of each gradient and its row to `out`, float32[n]."""
    for i in range(out.shape[0]):
        store(out, i, _dot(grads, rows, i * width, width))


@kernel
def compensate(grads: F32, rows: F32, width: Int, counts: U32, pulled: F32, fields: Int) -> None:
    """Overwrite the current rows with the corrected gradients. `pulled` is from write_dot_products() on the old rows.

    A gradient g becomes g * (1 + fields * share * moved), where moved = dot(g, current row - pulled row).
    `share` caps the curvature estimate g[0]^2 at the maximum for the row's counts[i] examples.
    """
    for i in range(counts.shape[0]):
        at = i * width
        moved = _dot(grads, rows, at, width) - load(pulled, i)
        error = load(grads, at)  # the gradient of the linear weight sums the examples' errors

        # If all errors have one sign, the squared gradient overestimates the curvature.
        share = min(_MOST_CURVATURE * np.float32(load(counts, i)) / (error * error), _ONE)
        factor = _ONE + np.float32(fields) * share * moved
        factor = _ONE if np.isnan(factor) else min(max(factor, _LEAST_FACTOR), _MOST_FACTOR)

        for j in range(at, at + width):
            store(rows, j, load(grads, j) * factor)
