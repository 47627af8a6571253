"""Kernels for the pairwise terms of a factorization machine and their gradients (Rendle 2010, lemma 3.1).

The sum of <v_f, v_g> over all pairs of fields is (|sum v|^2 - sum |v|^2) / 2. The second term and its
gradient depend only on the row, so they are computed once per unique row.

A row is [linear weight | embedding of size dim]. All arrays are flat and contiguous, whatever their
documented shape. x (float32[n, D]) is the input of the dense layers. columns (int64[fields]) gives the offset
of each field's embedding in x, or -1 if x omits the field.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.kernels.embedding import AHEAD, FIELDS_AT_ONCE
from trilith.ps.kernels.intrinsics import add_scaled_sum_16, load, prefetch_line, store
from trilith.ps.kernels.rows import copy_floats
from trilith.ps.kernels.sums import add_scaled, sum_of_squares

_HALF = np.float32(0.5)
_ONE = np.float32(1)


@inlined
def _own_term(rows: F32, r: Int, dim: Int) -> np.float32:
    """Return the part of the logit that depends only on row r."""
    at = r * (dim + 1)
    return np.float32(load(rows, at) - _HALF * sum_of_squares(rows, at + 1, dim))


@kernel
def gather_pairs(
    rows: F32, dim: Int, inverse: I64, columns: I64, own: F32, logits: F32, sums: F32, x: F32
) -> None:
    """Accumulate the factorization machine's `sums` and per-feature logit terms, and copy embeddings to `x`.

    rows: float32[u, 1 + dim].
    inverse: int64[fields, n].
    logits: float32[n].
    sums: float32[n, dim].
    own: float32[u], scratch, or empty to compute a row's own term at each of its occurrences.
    """
    n = logits.shape[0]
    fields = columns.shape[0]
    width = dim + 1
    if n == 0:
        return
    x_width = x.shape[0] // n
    for r in range(own.shape[0]):
        store(own, r, _own_term(rows, r, dim))

    for first in range(0, fields, FIELDS_AT_ONCE):
        for i in range(n):
            total = load(logits, i)
            for f in range(first, min(fields, first + FIELDS_AT_ONCE)):
                r = load(inverse, f * n + i)
                total += load(own, r) if own.shape[0] else _own_term(rows, r, dim)
                add_scaled(sums, i * dim, _ONE, rows, r * width + 1, dim)
                column = load(columns, f)
                if column >= 0:
                    prefetch_line(x, (i + AHEAD) * x_width + column)
                    copy_floats(x, i * x_width + column, rows, r * width + 1, dim)
            store(logits, i, total)


@kernel
def add_squares(sums: F32, dim: Int, logits: F32) -> None:
    """Finish the factorization machine's forward pass: logits[i] += |sums[i]|^2 / 2."""
    for i in range(logits.shape[0]):
        store(logits, i, load(logits, i) + _HALF * sum_of_squares(sums, i * dim, dim))


@inlined
def _add_sum(
    target: F32, at: Int, scale: np.float32, a: F32, a_at: Int, b: F32, b_at: Int, n: Int
) -> None:
    """Add scale * a + b to `target` in place, for n floats from the given offsets."""
    if n == 16:  # as in add_scaled()
        add_scaled_sum_16(target, at, scale, a, a_at, b, b_at)
        return
    done = np.int64(0)
    while done + 16 <= n:
        add_scaled_sum_16(target, at + done, scale, a, a_at + done, b, b_at + done)
        done += 16
    while done < n:
        addend = scale * load(a, a_at + done) + load(b, b_at + done)
        store(target, at + done, load(target, at + done) + addend)
        done += 1


@kernel
def scatter_pairs(
    dlogits: F32,
    pulls: F32,
    dx: F32,
    times: np.float32,
    columns: I64,
    inverse: I64,
    rows: F32,
    dim: Int,
    grads: F32,
) -> None:
    """Backpropagate through gather_pairs() and add_squares() into `grads` (float32[u, 1 + dim], zeroed).

    pulls: float32[n, dim], dlogits * sums.
    dx: float32[n, D], the gradient of x, which is scaled by `times`.
    The pairwise terms give an embedding v the gradient dlogit * (sums - v).
    """
    n = dlogits.shape[0]
    fields = columns.shape[0]
    width = dim + 1
    if n == 0:
        return
    x_width = dx.shape[0] // n

    # Add dlogit to each linear weight's gradient, and dlogit * sums + times * dx to the embedding's.
    for first in range(0, fields, FIELDS_AT_ONCE):
        for i in range(n):
            dlogit = load(dlogits, i)
            for f in range(first, min(fields, first + FIELDS_AT_ONCE)):
                row_at = load(inverse, f * n + i) * width
                store(grads, row_at, load(grads, row_at) + dlogit)
                column = load(columns, f)
                if column >= 0:
                    dx_at = i * x_width + column
                    prefetch_line(dx, dx_at + AHEAD * x_width)
                    _add_sum(grads, row_at + 1, times, dx, dx_at, pulls, i * dim, dim)
                else:
                    add_scaled(grads, row_at + 1, _ONE, pulls, i * dim, dim)

    # Subtract dlogit * v once per row. The linear weight's gradient is the sum of the row's dlogits.
    for row_at in range(0, grads.shape[0], width):
        if load(grads, row_at):  # the rows of lists have no gradient yet
            add_scaled(grads, row_at + 1, -load(grads, row_at), rows, row_at + 1, dim)


@kernel
def pooled_gradient(
    dlogits: F32, pulls: F32, x: F32, columns: I64, dim: Int, share: np.float32, dx: F32
) -> None:
    """Add the gradient of the multi-valued fields' pairwise terms, times `share`, to their columns of `dx`."""
    n = dlogits.shape[0]
    for i in range(n):
        first = i * (x.shape[0] // n)
        for f in range(columns.shape[0]):
            at = first + load(columns, f)
            add_scaled(dx, at, share, pulls, i * dim, dim)
            add_scaled(dx, at, -share * load(dlogits, i), x, at, dim)
