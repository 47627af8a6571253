"""Per-example factorization machine kernels: the pairwise logit term and the Kalman update of embeddings.

The kernels handle one example with m feature IDs. A row's weights are its linear weight, and then its embedding of
`dim` floats.

rows: int64[m], each feature ID's row, or -1.
field_of (int64), values (float32): Each ID's field and value.
priors: float32[m], which is 0 for a frozen ID.
pooled: fields + 2 vectors of `dim` floats: each field's embedding, then their sum, then the sum of their squares.
distances: float32[fields], the squared norm of each field's gradient (the sum of the other embeddings).

A field's embedding e_f is the sum of value * embedding over its IDs. With s = sum(e_f), the pairwise term
is (|s|^2 - sum(|e_f|^2)) / 2, and its gradient for e_f is s - e_f.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.kalman import MATURE_VARIANCE, mature_variance, step_variance
from trilith.ps.kernels.lanes import LANES, broadcast, extract_lane, load_lanes, store_lanes
from trilith.ps.kernels.layout import RowLayout, TableArrays

_ZERO = np.float32(0.0)
_ONE = np.float32(1.0)

# The offset of the embedding's variance in a row's state (ps.kernels.kalman).
_VECTOR_VARIANCE = 2


@inlined
def _squared_distance(pooled: F32, sums_at: Int, at: Int, dim: Int) -> np.float32:
    """Return the squared distance between the `dim`-vectors at offsets `sums_at` and `at` of `pooled`."""
    # Four partial sums take every fourth element each, which fixes the order of rounding. The elements are consumed
    # eight at a time, then four at once, and then one by one.
    a = b = c = d = _ZERO
    i = np.int64(0)
    while i + LANES <= dim:
        differences = load_lanes(pooled, sums_at + i) - load_lanes(pooled, at + i)
        squares = differences * differences
        a = a + extract_lane(squares, 0) + extract_lane(squares, 4)
        b = b + extract_lane(squares, 1) + extract_lane(squares, 5)
        c = c + extract_lane(squares, 2) + extract_lane(squares, 6)
        d = d + extract_lane(squares, 3) + extract_lane(squares, 7)
        i += LANES

    if i + 4 <= dim:
        p = load(pooled, sums_at + i) - load(pooled, at + i)
        q = load(pooled, sums_at + i + 1) - load(pooled, at + i + 1)
        r = load(pooled, sums_at + i + 2) - load(pooled, at + i + 2)
        s = load(pooled, sums_at + i + 3) - load(pooled, at + i + 3)
        a = a + p * p
        b = b + q * q
        c = c + r * r
        d = d + s * s
        i += 4

    total = (a + c) + (b + d)
    while i < dim:
        p = load(pooled, sums_at + i) - load(pooled, at + i)
        total += p * p
        i += 1
    return total


@inlined
def pool_vectors(
    t: TableArrays,
    layout: RowLayout,
    rows: I64,
    field_of: I64,
    values: F32,
    priors: F32,
    pooled: F32,
    distances: F32,
    uncertainty: np.float32,
    dim: Int,
) -> tuple[np.float32, np.float32]:
    """Pool an example's embeddings by field, and fill in `pooled` and `distances`.

    Return twice the pairwise term, and `uncertainty` (the logit's variance) plus the embeddings' share of it.
    """
    fields = distances.shape[0]
    simd_dim = dim // LANES * LANES
    sums_at = fields * dim
    squares_at = (fields + 1) * dim
    for d in range(pooled.shape[0]):
        store(pooled, d, _ZERO)

    # Pool by field, and then sum over the fields, for the dimensions that fill SIMD vectors.
    for i in range(rows.shape[0]):
        row = load(rows, i)
        if row >= 0:
            at = load(field_of, i) * dim
            vector_at = row * layout.stride + layout.weights_at + 1
            value = broadcast(load(values, i))
            for d in range(0, simd_dim, LANES):
                scaled = value * load_lanes(t.words, vector_at + d)
                store_lanes(pooled, at + d, load_lanes(pooled, at + d) + scaled)
    for d in range(0, simd_dim, LANES):
        sums = squares = broadcast(_ZERO)
        for f in range(fields):
            field_lanes = load_lanes(pooled, f * dim + d)
            sums = sums + field_lanes
            squares = squares + field_lanes * field_lanes
        store_lanes(pooled, sums_at + d, sums)
        store_lanes(pooled, squares_at + d, squares)

    # Do the same for the remaining dimensions, one at a time.
    for d in range(simd_dim, dim):
        for i in range(rows.shape[0]):
            row = load(rows, i)
            if row >= 0:
                weight = load(t.words, row * layout.stride + layout.weights_at + 1 + d)
                at = load(field_of, i) * dim + d
                store(pooled, at, load(pooled, at) + load(values, i) * weight)
        total = square = _ZERO
        for f in range(fields):
            term = load(pooled, f * dim + d)
            total = total + term
            square = square + term * term
        store(pooled, sums_at + d, total)
        store(pooled, squares_at + d, square)

    twice_pairwise = _ZERO
    for d in range(dim):
        total = load(pooled, sums_at + d)
        twice_pairwise += total * total - load(pooled, squares_at + d)

    # Each trainable embedding adds its variance times its squared gradient to the logit's variance.
    for f in range(fields):
        store(distances, f, _squared_distance(pooled, sums_at, f * dim, dim))
    for i in range(rows.shape[0]):
        row = load(rows, i)
        if row >= 0 and load(priors, i) > _ZERO:
            value = load(values, i)
            variance = load(t.words, row * layout.stride + layout.state_at + _VECTOR_VARIANCE)
            uncertainty += variance * value * value * load(distances, load(field_of, i))
    return twice_pairwise, uncertainty


@inlined
def step_vectors(
    t: TableArrays,
    layout: RowLayout,
    rows: I64,
    field_of: I64,
    values: F32,
    priors: F32,
    pooled: F32,
    distances: F32,
    damped: np.float32,
    flat: np.float32,
    floor: np.float32,
    initial: np.float32,
    dim: Int,
) -> None:
    """Apply the Kalman update to an example's embeddings and their variances. Call pool_vectors() first.

    floor, initial: The variance floor and the initial variance of an embedding.
    damped, flat: The damped gradient and curvature of the loss (ps.kernels.examples).
    """
    sums_at = distances.shape[0] * dim
    for i in range(rows.shape[0]):
        row = load(rows, i)
        if row < 0 or load(priors, i) <= _ZERO:
            continue

        value = load(values, i)
        f = load(field_of, i)
        variance_at = row * layout.stride + layout.state_at + _VECTOR_VARIANCE
        variance = load(t.words, variance_at)
        rate = step_variance(variance, floor)
        scale = rate * value * damped

        # Step against `slopes`, the gradient of the pairwise term. Collect its dot product with the new weights: the
        # SIMD dimensions in `products`, and the others in `dot`.
        vector_at = row * layout.stride + layout.weights_at + 1
        d = np.int64(0)
        products = broadcast(_ZERO)
        dot = _ZERO
        while d + LANES <= dim:
            slopes = load_lanes(pooled, sums_at + d) - load_lanes(pooled, f * dim + d)
            weights = load_lanes(t.words, vector_at + d) - broadcast(scale) * slopes
            store_lanes(t.words, vector_at + d, weights)
            products = products + weights * slopes
            d += LANES
        while d < dim:
            slope = load(pooled, sums_at + d) - load(pooled, f * dim + d)
            weight = load(t.words, vector_at + d) - scale * slope
            store(t.words, vector_at + d, weight)
            dot += weight * slope
            d += 1

        # Lower the variance. For a mature embedding, evidence of a change may raise it again.
        information = rate * value * value * flat * load(distances, f) / np.float32(dim)
        lowered = min(variance / (_ONE + information), initial)
        if lowered < MATURE_VARIANCE * floor:
            # Add up the eight lanes, in a fixed order.
            dot += (extract_lane(products, 0) + extract_lane(products, 4)) + (
                extract_lane(products, 2) + extract_lane(products, 6)
            )
            dot += (extract_lane(products, 1) + extract_lane(products, 5)) + (
                extract_lane(products, 3) + extract_lane(products, 7)
            )
            alignment = value * damped * dot  # the loss's gradient times the new embedding
            lowered = mature_variance(variance, lowered, alignment, _ONE, floor, initial)
        store(t.words, variance_at, lowered)
