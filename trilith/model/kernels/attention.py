"""Kernels for target attention over a history, and its gradient (DIN: Zhou et al. 2018, section 4.3).

For an example with target embedding q and history embeddings h_0 … h_{L-1}, latest first:

    units_k = relu(h_k @ W[0] + (h_k * q) @ W[1] + q @ W[2] + by_place[k])
    pooled  = sum over k of (1 / L + units_k . out) * h_k

W is float32[3, dim, UNITS]. by_place is float32[PLACES, UNITS]; later positions share its last row. The
attention weights are not normalized, so many relevant entries count for more than one. All arrays are flat.
An embedding starts `lead` floats into a row of `width` floats.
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
    part = dim * UNITS
    for i in range(targets.shape[0]):
        begin, end = load(offsets, i), load(offsets, i + 1)
        if begin == end:
            continue
        # Fold the target into one matrix and one bias that all history entries share.
        q = load(targets, i) * width + lead
        _fill_zeros(own)
        for d in range(dim):
            copy_16_floats(own, d * UNITS, weight, d * UNITS)
            add_16_floats(own, d * UNITS, load(rows, q + d), weight, part + d * UNITS)
            add_16_floats(own, part, load(rows, q + d), weight, 2 * part + d * UNITS)
        for k in range(begin, end):
            h, at = load(entries, k) * width + lead, k * UNITS
            copy_16_floats(units, at, own, part)
            add_16_floats(units, at, _ONE, by_place, min(k - begin, PLACES - 1) * UNITS)
            for d in range(dim):
                add_16_floats(units, at, load(rows, h + d), own, d * UNITS)
            for u in range(UNITS):
                store(units, at + u, max(load(units, at + u), _ZERO))
            share = _ONE / np.float32(end - begin) + _dot(units, at, out, 0, UNITS)
            store(shares, k, share)
            add_scaled(pooled, i * width + lead, share, rows, h, dim)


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

    Overwrites `units` with its gradient. Scratch: turned, float32[UNITS, dim]; down, float32[dim + 1, UNITS].
    """
    dim = width - lead
    part = dim * UNITS
    for i in range(targets.shape[0]):
        begin, end = load(offsets, i), load(offsets, i + 1)
        if begin == end:
            continue
        q, above = load(targets, i) * width + lead, i * width + lead
        for d in range(dim):
            for u in range(UNITS):
                product = load(rows, q + d) * load(weight, part + d * UNITS + u)
                store(turned, u * dim + d, load(weight, d * UNITS + u) + product)
        _fill_zeros(down)
        for k in range(begin, end):
            h, at = load(entries, k) * width + lead, k * UNITS
            dshare = _dot(dpooled, above, rows, h, dim)
            add_16_floats(dout, 0, dshare, units, at)
            add_scaled(drows, h, load(shares, k), dpooled, above, dim)
            for u in range(UNITS):
                dunit = dshare * load(out, u) * np.float32(load(units, at + u) > _ZERO)
                store(units, at + u, dunit)
                add_scaled(drows, h, dunit, turned, u * dim, dim)
            add_16_floats(dby_place, min(k - begin, PLACES - 1) * UNITS, _ONE, units, at)
            add_16_floats(down, part, _ONE, units, at)
            for d in range(dim):
                add_16_floats(down, d * UNITS, load(rows, h + d), units, at)
        for d in range(dim):
            line = d * UNITS
            add_16_floats(dweight, line, _ONE, down, line)
            add_16_floats(dweight, part + line, load(rows, q + d), down, line)
            add_16_floats(dweight, 2 * part + line, load(rows, q + d), down, part)
            dtarget = _dot(weight, part + line, down, line, UNITS)
            dtarget += _dot(weight, 2 * part + line, down, part, UNITS)
            store(drows, q + d, load(drows, q + d) + dtarget)
