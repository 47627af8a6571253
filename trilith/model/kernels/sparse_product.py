"""Backpropagate through a matrix product whose output gradient is mostly zero, as it is after a ReLU.

All arrays are flat and contiguous, whatever their documented shape.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.kernels.tile import WIDE, multiply_wide_row
from trilith.ps.kernels.intrinsics import load, store

# The examples whose inputs stay in the cache while all units read them.
BLOCK = 120
_ZERO, _NO_FLOOR = np.float32(0), np.float32(-np.inf)


@inlined
def _add_rows(
    out: F32, row: Int, width: Int, matrix: F32, scales: F32, lines: I64, at: Int, count: Int
) -> None:
    """For each e in [at, at + count), add scales[e] times the row of `matrix` at lines[e] * WIDE to out[row].

    Each call of the tile sums WIDE columns, beginning with the old values of `out`.
    """
    for column in range(0, width, WIDE):
        to = row * width + column
        multiply_wide_row(
            scales, at, 0, lines, at, count, matrix, column, 0, out, to, out, to, 0, _NO_FLOOR
        )


@kernel
def sparse_backward(
    x: F32, weight: F32, dout: F32, dx: F32, dweight: F32, counts: I64, scales: F32, lines: I64
) -> None:
    """Set dx = dout @ weight, and add dout.T @ x to `dweight`.

    x, dx: float32[n, k], with k a multiple of WIDE.
    dout: float32[n, m].
    weight, dweight: float32[m, k].
    counts: int64[m], all zero.
    scales, lines: Scratch space for m * (BLOCK + 1) values.

    Each nonzero dout[i, j] adds a multiple of weight[j] to dx[i], and a multiple of x[i] to dweight[j]. `scales`
    and `lines` list these multiples and rows for _add_rows(). Unit j's list starts at j * BLOCK and has counts[j]
    entries. The current example's list follows those of all units.
    """
    m = len(counts)
    k = len(weight) // m
    n = len(dout) // m
    example_list = m * BLOCK
    tiles = k // WIDE  # per row, so row r has the line r * tiles

    for begin in range(0, n, BLOCK):
        for i in range(begin, min(begin + BLOCK, n)):
            # Find the units whose gradient is not zero.
            end = example_list
            for j in range(m):  # without a branch, which would be unpredictable
                store(lines, end, j)
                end += load(dout, i * m + j) != _ZERO

            # Enter each gradient in the example's list and in its unit's list.
            for at in range(example_list, end):
                j = load(lines, at)
                gradient = load(dout, i * m + j)
                listed = load(counts, j)
                store(scales, at, gradient)
                store(lines, at, j * tiles)
                store(scales, j * BLOCK + listed, gradient)
                store(lines, j * BLOCK + listed, i * tiles)
                store(counts, j, listed + 1)

            for at in range(i * k, i * k + k):
                store(dx, at, _ZERO)
            _add_rows(dx, i, k, weight, scales, lines, example_list, end - example_list)

        # Apply and empty the units' lists.
        for j in range(m):
            _add_rows(dweight, j, k, x, scales, lines, j * BLOCK, load(counts, j))
            store(counts, j, 0)
