"""Second-order interactions of a factorisation machine (Rendle 2010, lemma 3.1), from rows and back to them.

The sum over pairs of fields of <v_f, v_g> is (|sum v|^2 - sum |v|^2) / 2. The second term is the same wherever a
row occurs, so it is computed once a row, as is its derivative.

A row is [linear weight | vector of dim]. Every array is flat and contiguous, whatever its shape in the comments.
x: float32[n, D], what layers read; columns: int64[fields], where in it the vector of each field is, or -1 where it
is not in it.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.kernels.embedding import add_scaled
from trilith.ps.kernels.intrinsics import add_two_of_16_floats, load, store
from trilith.ps.kernels.rows import copy_floats
from trilith.ps.kernels.sums import sum_of_squares

_HALF = np.float32(0.5)
_ONE = np.float32(1)


@kernel
def gather_pairs(
    rows: F32, dim: Int, inverse: I64, columns: I64, own: F32, logits: F32, sums: F32, x: F32
) -> None:
    """Add an example's rows to its sum of vectors, what each has by itself to its logit; put vectors into x.

    rows: float32[u, 1 + dim]. inverse: int64[fields, n]. own: float32[u], scratch. logits: float32[n]. sums:
    float32[n, dim].
    """
    n, fields, width = logits.shape[0], columns.shape[0], dim + 1
    if n == 0:
        return
    x_width = x.shape[0] // n
    for r in range(own.shape[0]):
        at = r * width
        store(own, r, load(rows, at) - _HALF * sum_of_squares(rows, at + 1, dim))
    for i in range(n):
        total = load(logits, i)
        for f in range(fields):
            r = load(inverse, f * n + i)
            total += load(own, r)
            add_scaled(sums, i * dim, _ONE, rows, r * width + 1, dim)
            column = load(columns, f)
            if column >= 0:
                copy_floats(x, i * x_width + column, rows, r * width + 1, dim)
        store(logits, i, total)


@kernel
def add_pooled(x: F32, column: Int, dim: Int, logits: F32, sums: F32) -> None:
    """gather_pairs() for a field whose pooled vectors are in x already."""
    n = logits.shape[0]
    for i in range(n):
        at = i * (x.shape[0] // n) + column
        add_scaled(sums, i * dim, _ONE, x, at, dim)
        store(logits, i, load(logits, i) - _HALF * sum_of_squares(x, at, dim))


@kernel
def add_squares(sums: F32, dim: Int, logits: F32) -> None:
    """logits[i] += |sums[i]|^2 / 2, which ends the forward pass."""
    for i in range(logits.shape[0]):
        store(logits, i, load(logits, i) + _HALF * sum_of_squares(sums, i * dim, dim))


@inlined
def _add_sum(
    target: F32, at: Int, scale: np.float32, a: F32, a_at: Int, b: F32, b_at: Int, n: Int
) -> None:
    """target[at:+n] += scale * a[a_at:+n] + b[b_at:+n]."""
    done = np.int64(0)
    while done + 16 <= n:
        add_two_of_16_floats(target, at + done, scale, a, a_at + done, b, b_at + done)
        done += 16
    while done < n:
        moved = scale * load(a, a_at + done) + load(b, b_at + done)
        store(target, at + done, load(target, at + done) + moved)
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
    """The derivative of gather_pairs() and add_squares(), into grads: float32[u, 1 + dim], zeros before.

    pulls: float32[n, dim], dlogits * sums. dx: float32[n, D], the derivative by x; times: what to multiply it by.
    """
    n, fields, width = dlogits.shape[0], columns.shape[0], dim + 1
    if n == 0:
        return
    x_width = dx.shape[0] // n
    for i in range(n):
        slope = load(dlogits, i)
        for f in range(fields):
            at = load(inverse, f * n + i) * width
            store(grads, at, load(grads, at) + slope)
            column = load(columns, f)
            if column >= 0:
                dx_at = i * x_width + column
                _add_sum(grads, at + 1, times, dx, dx_at, pulls, i * dim, dim)
            else:
                add_scaled(grads, at + 1, _ONE, pulls, i * dim, dim)
    for at in range(0, grads.shape[0], width):
        add_scaled(grads, at + 1, -load(grads, at), rows, at + 1, dim)


@kernel
def pooled_gradient(
    dlogits: F32, pulls: F32, x: F32, column: Int, dim: Int, share: np.float32, dx: F32
) -> None:
    """The same for a pooled field: dx[i] += share * (pulls[i] - dlogits[i] * x[i]), in its columns."""
    n = dlogits.shape[0]
    for i in range(n):
        at = i * (x.shape[0] // n) + column
        add_scaled(dx, at, share, pulls, i * dim, dim)
        add_scaled(dx, at, -share * load(dlogits, i), x, at, dim)
