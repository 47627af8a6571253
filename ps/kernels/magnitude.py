"""A kernel that finds the largest absolute value of a float array in one pass and also detects NaN."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load

_WITHOUT_SIGN = np.int32(0x7FFFFFFF)


@kernel
def largest_magnitude(bits: I32) -> Int:
    """Return the bit pattern of the largest absolute value in `bits`, an int32 view of float32 values.

    Without the sign, floats sort like their bit patterns, with infinity and NaN above all finite numbers.
    """
    largest = np.int32(0)
    for i in range(bits.shape[0]):
        largest = max(largest, np.int32(load(bits, i) & _WITHOUT_SIGN))
    return np.int64(largest)
