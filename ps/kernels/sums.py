"""Sums of squares, computed in a fixed order that vectorizes."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load

_ZERO = np.float32(0.0)


@inlined
def sum_of_squares(values: np.ndarray, at: Int, width: Int) -> np.float32:
    """Return the sum of squares of values[at:at + width], accumulated in eight lanes."""
    a = b = c = d = e = f = g = h = _ZERO
    whole = width - width % 8
    for i in range(at, at + whole, 8):
        a += load(values, i) * load(values, i)
        b += load(values, i + 1) * load(values, i + 1)
        c += load(values, i + 2) * load(values, i + 2)
        d += load(values, i + 3) * load(values, i + 3)
        e += load(values, i + 4) * load(values, i + 4)
        f += load(values, i + 5) * load(values, i + 5)
        g += load(values, i + 6) * load(values, i + 6)
        h += load(values, i + 7) * load(values, i + 7)
    total = ((a + e) + (c + g)) + ((b + f) + (d + h))
    for i in range(at + whole, at + width):
        total += load(values, i) * load(values, i)
    return total
