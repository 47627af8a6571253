"""The largest magnitude among many floats, in one pass that no NaN escapes."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load

_WITHOUT_SIGN = np.int32(0x7FFFFFFF)


@kernel
def largest_magnitude(bits: I32) -> Int:
    """The largest magnitude, as its bits. bits: int32[n], of float32.

    Without their signs, floats are ordered as their bits are, with infinity and NaN above all numbers.
    """
    largest = np.int32(0)
    for i in range(bits.shape[0]):
        largest = max(largest, np.int32(load(bits, i) & _WITHOUT_SIGN))
    return np.int64(largest)
