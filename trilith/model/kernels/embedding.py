"""Kernels that gather embeddings per example and feature, and scatter their gradients back to unique rows.

A row is [linear weight, if lead is 1 | embedding]. All arrays but `offsets` are flat and contiguous,
whatever their documented shape. A pooled feature without values yields zeros. Gradients
are added in batch order, so the result is deterministic.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.pooling import pooling_weight
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.lanes import LANES, broadcast, load_lanes, store_lanes
from trilith.ps.kernels.rows import copy_floats
from trilith.ps.kernels.sums import add_scaled, sum_of_squares

# Fields are processed in blocks, so that the indices and rows of a block stay in the cache.
FIELDS_AT_ONCE = 8
# The prefetch distance in examples. In a wide model, each example's embeddings are on other memory pages.
AHEAD = 4
_ONE = np.float32(1)
_HALF = np.float32(0.5)
_ZERO = np.float32(0)


@kernel
def gather(
    rows: F32, width: Int, lead: Int, inverse: I64, columns: I64, linear: F32, out: F32
) -> None:
    """Gather each example's embeddings into `out` at the offsets `columns`, and add its weights to `linear`.

    rows: float32[u, width].
    inverse: int64[fields, n].
    linear: float32[n].
    out: float32[n, D].
    """
    n = linear.shape[0]
    fields = columns.shape[0]
    if n == 0:
        return
    out_width = out.shape[0] // n

    for i in range(n):
        total = load(linear, i)
        for f in range(fields):
            row_at = load(inverse, f * n + i) * width
            if lead:
                total += load(rows, row_at)
            copy_floats(out, i * out_width + load(columns, f), rows, row_at + lead, width - lead)
        store(linear, i, total)


@kernel
def scatter(
    dlinear: F32,
    dvectors: F32,
    times: np.float32,
    columns: I64,
    inverse: I64,
    width: Int,
    lead: Int,
    grads: F32,
) -> None:
    """Backpropagate through gather(): add each occurrence's gradient to `grads` (float32[u, width]).

    times: The factor applied to dvectors.
    columns: -1 for a field that has no embedding in dvectors.
    """
    n = dlinear.shape[0]
    fields = columns.shape[0]
    if n == 0:
        return
    in_width = dvectors.shape[0] // n

    for first in range(0, fields, FIELDS_AT_ONCE):
        for i in range(n):
            for f in range(first, min(fields, first + FIELDS_AT_ONCE)):
                row_at = load(inverse, f * n + i) * width
                if lead:
                    store(grads, row_at, load(grads, row_at) + load(dlinear, i))
                column = load(columns, f)
                if column >= 0:
                    add_scaled(
                        grads, row_at + lead, times, dvectors, i * in_width + column, width - lead
                    )


@inlined
def pool_rows(
    rows: F32, width: Int, lead: Int, chosen: I64 | U64, scale: np.float32, out: F32, out_at: Int
) -> np.float32:
    """Write the scaled sum of the chosen rows' embeddings to `out`, and return the unscaled sum of their linear weights."""
    weight = _ZERO
    if width - lead == 2 * LANES:  # the default size, whose sum stays in registers
        low = high = broadcast(_ZERO)
        for k in range(chosen.shape[0]):
            at = np.int64(load(chosen, k)) * width
            weight += load(rows, at)
            low = low + broadcast(scale) * load_lanes(rows, at + lead)
            high = high + broadcast(scale) * load_lanes(rows, at + lead + LANES)
        store_lanes(out, out_at, low)
        store_lanes(out, out_at + LANES, high)
    else:
        for d in range(width - lead):
            store(out, out_at + d, _ZERO)
        for k in range(chosen.shape[0]):
            at = np.int64(load(chosen, k)) * width
            weight += load(rows, at)
            add_scaled(out, out_at, scale, rows, at + lead, width - lead)
    return weight if lead else _ZERO


@with_signature(matrices="offsets")
@kernel
def gather_pooled(
    rows: F32,
    width: Int,
    lead: Int,
    inverse: U64,
    starts: I64,
    lines: I64,
    offsets: I64,
    poolings: U8,
    columns: I64,
    linear: F32,
    sums: F32,
    out: F32,
) -> None:
    """Gather the embeddings of multi-valued features, and pool each list into `out`.

    inverse, starts, lines, offsets: The row of each value, as PackedColumns. The list of field f and example i begins
        at inverse[starts[f] + offsets[lines[f], i]], and ends where that of example i + 1 begins.
    poolings: See POOLING_CODES.
    sums: Empty, or float32[n, dim] to also add the terms of a factorization machine, as gather_pairs() does.
    """
    n = linear.shape[0]
    dim = width - lead
    for f in range(columns.shape[0] if n else 0):
        start = load(starts, f)
        line_at = load(lines, f) * (n + 1)
        out_width = out.shape[0] // n
        for i in range(n):
            out_at = i * out_width + load(columns, f)
            prefetch_line(out, out_at + AHEAD * out_width + dim - 1)

            begin, end = start + load(offsets, line_at + i), start + load(offsets, line_at + i + 1)
            scale = pooling_weight(load(poolings, f), end - begin)
            weight = pool_rows(rows, width, lead, inverse[begin:end], scale, out, out_at)

            total = load(linear, i) + scale * weight
            if sums.shape[0]:
                add_scaled(sums, i * dim, _ONE, out, out_at, dim)
                total -= _HALF * sum_of_squares(out, out_at, dim)
            store(linear, i, total)


@with_signature(matrices="offsets")
@kernel
def scatter_pooled(
    dlinear: F32,
    dvectors: F32,
    times: np.float32,
    inverse: U64,
    starts: I64,
    lines: I64,
    offsets: I64,
    poolings: U8,
    columns: I64,
    width: Int,
    lead: Int,
    grads: F32,
) -> None:
    """Backpropagate through the pooling of gather_pooled(), adding the row gradients to `grads`."""
    n = dlinear.shape[0]
    for f in range(columns.shape[0] if n else 0):
        start = load(starts, f)
        line_at = load(lines, f) * (n + 1)
        in_width = dvectors.shape[0] // n
        for i in range(n):
            in_at = i * in_width + load(columns, f)
            prefetch_line(dvectors, in_at + AHEAD * in_width + width - lead - 1)

            begin, end = start + load(offsets, line_at + i), start + load(offsets, line_at + i + 1)
            scale = pooling_weight(load(poolings, f), end - begin)
            for k in range(begin, end):
                row_at = np.int64(load(inverse, k)) * width
                if lead:
                    store(grads, row_at, load(grads, row_at) + scale * load(dlinear, i))
                add_scaled(grads, row_at + lead, scale * times, dvectors, in_at, width - lead)
