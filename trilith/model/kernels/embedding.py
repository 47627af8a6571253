"""Kernels that gather embeddings per example and feature, and scatter their gradients back to unique rows.

A row is [linear weight, if lead is 1 | embedding]. All arrays are flat and contiguous, whatever their
documented shape. Offsets are those of a FidColumn. A pooled feature without values yields zeros. Gradients
are added in batch order, so the result is deterministic.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import add_16_floats, load, store
from trilith.ps.kernels.rows import copy_floats

_ONE = np.float32(1)
_ZERO = np.float32(0)


@inlined
def add_scaled(
    target: F32, target_at: Int, scale: np.float32, source: F32, source_at: Int, n: Int
) -> None:
    """Add `scale` times n floats from source[source_at:] to target[target_at:] in place."""
    done = np.int64(0)
    while done + 16 <= n:
        add_16_floats(target, target_at + done, scale, source, source_at + done)
        done += 16
    while done < n:
        moved = load(target, target_at + done) + scale * load(source, source_at + done)
        store(target, target_at + done, moved)
        done += 1


@kernel
def gather(
    rows: F32, width: Int, lead: Int, inverse: I64, columns: I64, linear: F32, out: F32
) -> None:
    """Gather each example's embeddings into `out` at the offsets `columns`, and add its weights to `linear`.

    rows: float32[u, width]. inverse: int64[fields, n]. linear: float32[n]. out: float32[n, D].
    """
    n, fields = linear.shape[0], columns.shape[0]
    if n == 0:
        return
    out_width = out.shape[0] // n
    for i in range(n):
        total = load(linear, i)
        for f in range(fields):
            at = load(inverse, f * n + i) * width
            if lead:
                total += load(rows, at)
            copy_floats(out, i * out_width + load(columns, f), rows, at + lead, width - lead)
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

    times: The factor applied to dvectors. columns: -1 for a field that has no embedding in dvectors.
    """
    n, fields = dlinear.shape[0], columns.shape[0]
    if n == 0:
        return
    in_width = dvectors.shape[0] // n
    for i in range(n):
        for f in range(fields):
            at = load(inverse, f * n + i) * width
            if lead:
                store(grads, at, load(grads, at) + load(dlinear, i))
            column = load(columns, f)
            if column >= 0:
                add_scaled(grads, at + lead, times, dvectors, i * in_width + column, width - lead)


@kernel
def gather_pooled(
    rows: F32,
    width: Int,
    lead: Int,
    inverse: I64,
    offsets: I64,
    mean: bool,
    column: Int,
    linear: F32,
    out: F32,
) -> None:
    """Gather the embeddings of a multi-valued feature, and sum or average them per example into `out`.

    inverse: int64[m], the row of each value. offsets: int64[n + 1], the start of each example's values.
    """
    n, dim = linear.shape[0], width - lead
    if n == 0:
        return
    out_width = out.shape[0] // n
    for i in range(n):
        out_at = i * out_width + column
        for d in range(dim):
            store(out, out_at + d, _ZERO)
        begin, end = load(offsets, i), load(offsets, i + 1)
        scale = np.float32(_ONE / max(end - begin, 1)) if mean else _ONE
        weight = _ZERO
        for k in range(begin, end):
            at = load(inverse, k) * width
            if lead:
                weight += load(rows, at)
            add_scaled(out, out_at, scale, rows, at + lead, dim)
        store(linear, i, load(linear, i) + scale * weight)


@kernel
def scatter_pooled(
    dlinear: F32,
    dvectors: F32,
    times: np.float32,
    column: Int,
    inverse: I64,
    offsets: I64,
    mean: bool,
    width: Int,
    lead: Int,
    grads: F32,
) -> None:
    """Backpropagate through gather_pooled(), adding the row gradients to `grads`."""
    n = dlinear.shape[0]
    if n == 0:
        return
    in_width = dvectors.shape[0] // n
    for i in range(n):
        begin, end = load(offsets, i), load(offsets, i + 1)
        scale = np.float32(_ONE / max(end - begin, 1)) if mean else _ONE
        for k in range(begin, end):
            at = load(inverse, k) * width
            if lead:
                store(grads, at, load(grads, at) + scale * load(dlinear, i))
            add_scaled(
                grads, at + lead, scale * times, dvectors, i * in_width + column, width - lead
            )
