"""Kernels that sum the dense-layer outputs of each example's embeddings, and the gradient of that sum.

All arrays are flat and contiguous, whatever their documented shape.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.sums import add_scaled

_ONE = np.float32(1)
_ZERO = np.float32(0)


@kernel
def sum_field_vectors(shares: F32, places: I64, width: Int, out: F32) -> None:
    """Sum the vectors of each example's fields: out[i] += shares[places[f, i]] for every field f.

    shares: float32[u, width].
    places: int64[fields, n].
    out: float32[n, width].
    """
    n = out.shape[0] // width
    for i in range(n):
        for cell in range(i, places.shape[0], n):
            add_scaled(out, i * width, _ONE, shares, load(places, cell) * width, width)


@kernel
def sum_field_vectors_gradient(given: F32, places: I64, width: Int, sums: F32) -> None:
    """Backpropagate through sum_field_vectors(): sums[r] = the sum of given[i] wherever places[f, i] == r.

    given: float32[n, width].
    sums: float32[u, width].
    """
    n = given.shape[0] // width
    for i in range(sums.shape[0]):
        store(sums, i, _ZERO)
    for i in range(n):
        for at in range(i, places.shape[0], n):
            add_scaled(sums, load(places, at) * width, _ONE, given, i * width, width)
