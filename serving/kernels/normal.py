"""A vectorized log CDF of the normal distribution."""

from __future__ import annotations

import math

from trilith.base.arrays import F64
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, store

_ROOT_HALF = math.sqrt(0.5)


@kernel
def log_below(means: F64, deviations: F64, edges: F64, out: F64) -> None:
    """Set the flat out[i, j] to the log CDF of normal distribution i at edges[j], floored at about -700."""
    n = edges.shape[0]
    for i in range(means.shape[0]):
        scale = _ROOT_HALF / load(deviations, i)
        for j in range(n):
            below = 0.5 * math.erfc((load(means, i) - load(edges, j)) * scale)
            store(out, i * n + j, math.log(max(below, 1e-304)))
