"""Kernels for target attention over a history, and its gradient (DIN: Zhou et al. 2018, section 4.3).

For an example with target embedding q and history embeddings h_0 … h_{L-1}, latest first:

    units_k = relu(h_k @ W[0] + (h_k * q) @ W[1] + q @ W[2] + by_place[k])
    pooled  = sum over k of (1 / L + units_k . out) * h_k

W is float32[3, dim, UNITS]. by_place is float32[PLACES, UNITS]; later positions share its last row. The
attention weights are not normalized, so many relevant entries count for more than one. All arrays are flat.
An embedding starts `lead` floats into a row of `width` floats.

add_16_floats(a, i, scale, b, j) adds scale * b[j:j + 16] to a[i:i + 16]. add_scaled() does the same for n floats.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import add_16_floats, copy_16_floats, load, store
from trilith.ps.kernels.sums import add_scaled

# One SIMD vector.
UNITS = 16
PLACES = 16

_ONE = np.float32(1)
_ZERO = np.float32(0)


@inlined
def _dot(left: F32, left_at: Int, right: F32, right_at: Int, n: Int) -> np.float32:
    total = _ZERO
    for i in range(n):
        total += load(left, left_at + i) * load(right, right_at + i)
    return total


@inlined
def _fill_zeros(target: F32) -> None:
    for i in range(target.shape[0]):
        store(target, i, _ZERO)


@kernel
def attend(
    rows: F32,
    width: Int,
    lead: Int,
    targets: I64,
    entries: I64,
    offsets: I64,
    weight: F32,
    by_place: F32,
    out: F32,
    own: F32,
    units: F32,
    shares: F32,
    pooled: F32,
) -> None:
    """Add each example's attention-pooled embedding to its row of `pooled` (float32[n, width]).

    targets (int64[n]) and entries (int64[m]) index `rows`. offsets: int64[n + 1]. own: float32[dim + 1,
    UNITS], scratch. units (float32[m, UNITS]) and shares (float32[m]) are written for the backward pass.
    """
    dim = width - lead
    matrix_size = dim * UNITS
    for i in range(targets.shape[0]):
        begin, end = load(offsets, i), load(offsets, i + 1)
        if begin == end:
            continue

        # Fold the target into one matrix and one bias that all history entries share:
        # own[:dim] is W[0] + q[:, None] * W[1], and own[dim] is q @ W[2].
        target_at = load(targets, i) * width + lead
        _fill_zeros(own)
        for d in range(dim):
            copy_16_floats(own, d * UNITS, weight, d * UNITS)
            add_16_floats(
                own, d * UNITS, load(rows, target_at + d), weight, matrix_size + d * UNITS
            )
            add_16_floats(
                own, matrix_size, load(rows, target_at + d), weight, 2 * matrix_size + d * UNITS
            )

        for k in range(begin, end):
            entry_at = load(entries, k) * width + lead
            units_at = k * UNITS
            copy_16_floats(units, units_at, own, matrix_size)
            add_16_floats(units, units_at, _ONE, by_place, min(k - begin, PLACES - 1) * UNITS)
            for d in range(dim):
                add_16_floats(units, units_at, load(rows, entry_at + d), own, d * UNITS)
            for u in range(UNITS):
                store(units, units_at + u, max(load(units, units_at + u), _ZERO))

            # The share is the entry's attention weight.
            share = _ONE / np.float32(end - begin) + _dot(units, units_at, out, 0, UNITS)
            store(shares, k, share)
            add_scaled(pooled, i * width + lead, share, rows, entry_at, dim)


@kernel
def attend_gradient(
    rows: F32,
    width: Int,
    lead: Int,
    targets: I64,
    entries: I64,
    offsets: I64,
    weight: F32,
    out: F32,
    units: F32,
    shares: F32,
    dpooled: F32,
    turned: F32,
    down: F32,
    drows: F32,
    dweight: F32,
    dby_place: F32,
    dout: F32,
) -> None:
    """Add the gradients of attend(), summed over examples, to drows, dweight, dby_place and dout.

    dX is the gradient of X, and has its shape. `units` and `shares` come from attend(), and `units` is overwritten
    with its gradient. Scratch: turned, float32[UNITS, dim]; down, float32[dim + 1, UNITS].
    """
    dim = width - lead
    matrix_size = dim * UNITS
    for i in range(targets.shape[0]):
        begin, end = load(offsets, i), load(offsets, i + 1)
        if begin == end:
            continue
        target_at = load(targets, i) * width + lead
        dpooled_at = i * width + lead

        # `turned` is the transpose of attend()'s folded matrix, W[0] + q[:, None] * W[1].
        for d in range(dim):
            for u in range(UNITS):
                product = load(rows, target_at + d) * load(weight, matrix_size + d * UNITS + u)
                store(turned, u * dim + d, load(weight, d * UNITS + u) + product)

        # `down` accumulates the gradient of the folded matrix, and in its last row that of the folded bias.
        _fill_zeros(down)
        for k in range(begin, end):
            entry_at = load(entries, k) * width + lead
            units_at = k * UNITS

            # Backpropagate through pooled += share * h, and share = 1 / L + units . out.
            dshare = _dot(dpooled, dpooled_at, rows, entry_at, dim)
            add_16_floats(dout, 0, dshare, units, units_at)
            add_scaled(drows, entry_at, load(shares, k), dpooled, dpooled_at, dim)

            # Backpropagate through the ReLU, and into the entry's embedding, by_place and `down`.
            for u in range(UNITS):
                dunit = dshare * load(out, u) * np.float32(load(units, units_at + u) > _ZERO)
                store(units, units_at + u, dunit)
                add_scaled(drows, entry_at, dunit, turned, u * dim, dim)
            add_16_floats(dby_place, min(k - begin, PLACES - 1) * UNITS, _ONE, units, units_at)
            add_16_floats(down, matrix_size, _ONE, units, units_at)
            for d in range(dim):
                add_16_floats(down, d * UNITS, load(rows, entry_at + d), units, units_at)

        # Unfold `down` into the gradients of W[0], W[1], W[2] and the target.
        for d in range(dim):
            line = d * UNITS
            add_16_floats(dweight, line, _ONE, down, line)
            add_16_floats(dweight, matrix_size + line, load(rows, target_at + d), down, line)
            add_16_floats(
                dweight, 2 * matrix_size + line, load(rows, target_at + d), down, matrix_size
            )
            dtarget = _dot(weight, matrix_size + line, down, line, UNITS)
            dtarget += _dot(weight, 2 * matrix_size + line, down, matrix_size, UNITS)
            store(drows, target_at + d, load(drows, target_at + d) + dtarget)
