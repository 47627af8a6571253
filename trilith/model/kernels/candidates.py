"""Kernels that score many candidates and compute their shared fields only once."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, kernel
from trilith.model.kernels.embedding import pool_rows
from trilith.model.kernels.pooling import pooling_weight
from trilith.ps.kernels.intrinsics import load, release_gil_if, restore_gil, store
from trilith.ps.kernels.rows import copy_floats
from trilith.ps.kernels.sums import add_scaled, sum_of_squares

_HALF = np.float32(0.5)
_ONE = np.float32(1)
_ZERO = np.float32(0)


@gil_kernel
def pool_entries(
    places: I64, offsets: I64, rows: F32, poolings: I64, order: I64, shared: Int, n: Int, out: F32
) -> None:
    """Write each entry's pooled rows to `out` (float32[entries, width]); see features.candidates.

    Each of the first `shared` fields in `order` has one entry, and each other field has one for each of the n
    candidates. Entry e pools the rows places[offsets[e]:offsets[e + 1]].
    """
    thread = release_gil_if(len(places) > BRIEF)
    width = len(out) // (len(offsets) - 1)
    entry = 0
    for f in range(len(order)):
        pooling = poolings[order[f]]
        for _ in range(1 if f < shared else n):
            begin, end = load(offsets, entry), load(offsets, entry + 1)
            scale = pooling_weight(pooling, end - begin)
            linear_weight = pool_rows(
                rows, width, np.int64(1), places[begin:end], scale, out, entry * width + 1
            )
            store(out, entry * width, scale * linear_weight)
            entry += 1
    restore_gil(thread)


@kernel
def add_weights(rows: F32, places: I64, shared: Int, logits: F32) -> None:
    """Add each candidate's linear weights to its logit. `places` indexes `rows` as in add_pairs()."""
    n = logits.shape[0]
    shared_logit = _ZERO
    for f in range(shared):
        shared_logit += load(rows, load(places, f))
    for i in range(n):
        store(logits, i, load(logits, i) + shared_logit)

    for at in range(shared, len(places), n):
        for i in range(n):
            store(logits, i, load(logits, i) + load(rows, load(places, at + i)))


@gil_kernel
def add_weights_small(rows: F32, places: I64, shared: Int, logits: F32) -> None:
    """Run add_weights() without releasing the GIL, which is faster for small inputs."""
    add_weights(rows, places, shared, logits)


@gil_kernel
def add_pairs(
    rows: F32,
    dim: Int,
    places: I64,
    shared: Int,
    own: F32,
    sums: F32,
    logits: F32,
    x_shared: F32,
    x: F32,
    width: Int,
) -> None:
    """Add each candidate's linear and pairwise terms to its logit, and copy its embeddings to `x`.

    rows: float32[u, 1 + dim].
    places: int64[shared + others * n], the rows of the shared fields, then the candidates' rows by field.
    Scratch: own, float32[u]; sums, float32[2 * dim]. If width > 0, x_shared (float32[shared * dim]) gets the
        shared embeddings, and x (float32[n, width]) the candidates'.

    Over the rows [w | v] of a candidate's fields, the terms are sum(w - |v|^2 / 2) + |sum(v)|^2 / 2.
    """
    n = logits.shape[0]
    if n == 0:
        return
    thread = release_gil_if(len(places) > BRIEF)
    fields = (len(places) - shared) // n

    # Compute w - |v|^2 / 2 once for each distinct row.
    for r in range(own.shape[0]):
        at = r * (dim + 1)
        store(own, r, load(rows, at) - _HALF * sum_of_squares(rows, at + 1, dim))

    # Sum the shared embeddings in sums[:dim].
    for d in range(dim):
        store(sums, d, _ZERO)
    shared_logit = _ZERO
    for f in range(shared):
        r = load(places, f)
        shared_logit += load(own, r)
        add_scaled(sums, 0, _ONE, rows, r * (dim + 1) + 1, dim)
        if width:
            copy_floats(x_shared, f * dim, rows, r * (dim + 1) + 1, dim)

    # Each candidate continues from that sum, in sums[dim:].
    for i in range(n):
        total = load(logits, i) + shared_logit
        copy_floats(sums, dim, sums, 0, dim)
        for f in range(fields):
            r = load(places, shared + f * n + i)
            total += load(own, r)
            add_scaled(sums, dim, _ONE, rows, r * (dim + 1) + 1, dim)
            if width:
                copy_floats(x, i * width + f * dim, rows, r * (dim + 1) + 1, dim)
        store(logits, i, total + _HALF * sum_of_squares(sums, dim, dim))
    restore_gil(thread)
