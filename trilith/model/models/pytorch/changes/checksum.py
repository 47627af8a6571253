"""A summary of a tensor that shows whether its values were edited."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

# Functions such as sin() round differently on other CPUs, which must not count as an edit.
_ROUNDING = 1e-6


class Checksum(NamedTuple):
    """A hash of integers, or a sum of floats with fixed random weights."""

    value: float
    tolerance: float

    @classmethod
    def of(cls, array: NDArray[Any]) -> Checksum:
        flat = array.ravel()
        if flat.dtype.kind not in "fc":
            return cls(zlib.crc32(flat.data), tolerance=0)

        # Without arcsinh, a mask's huge numbers would hide all others.
        values = np.arcsinh(np.nan_to_num(flat.view(flat.real.dtype)))
        weights = np.random.default_rng(0).random(len(values), np.float32) - 0.5
        total = np.sum(values * weights, dtype=np.float64)
        norm = np.sqrt(np.sum(values * values, dtype=np.float64))
        return cls(float(total), _ROUNDING * float(norm))

    def matches(self, other: Checksum) -> bool:
        return abs(self.value - other.value) <= self.tolerance
