"""A mergeable estimate of the number of distinct feature IDs: HyperLogLog (Flajolet et al. 2007)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import U64

# 4,096 registers give a standard error of 1.6 %.
_BITS = 12
_REGISTERS = 1 << _BITS
_REST = 64 - _BITS  # the bits of a hash that do not select the register
# Odd multipliers, which mix the bits of an ID.
_ODD = np.uint64(0x9E37_79B9_7F4A_7C15), np.uint64(0xC2B2_AE3D_27D4_EB4F)
# The paper's bias correction.
_ALPHA = 0.7213 / (1 + 1.079 / _REGISTERS)


class DistinctCount:
    """A sketch of a set of IDs. Adding an ID again changes nothing."""

    def __init__(self, saved: bytes = bytes(_REGISTERS)) -> None:
        """Create an empty sketch, or restore a result of to_bytes(). Raises ValueError."""
        self._registers = np.frombuffer(saved, np.uint8).reshape(_REGISTERS).copy()

    def add(self, fids: U64) -> None:
        mixed = fids * _ODD[0]
        mixed = (mixed ^ (mixed >> np.uint64(32))) * _ODD[1]
        mixed ^= mixed >> np.uint64(32)

        # The low bits select a register, which keeps the largest position of the first 1 among the other bits.
        registers = (mixed & np.uint64(_REGISTERS - 1)).astype(np.int64)
        # The other _REST bits are exact as a float64, whose exponent is then their bit length.
        _, bit_lengths = np.frexp((mixed >> np.uint64(_BITS)).astype(np.float64))
        np.maximum.at(self._registers, registers, (_REST + 1 - bit_lengths).astype(np.uint8))

    def union(self, other: DistinctCount) -> DistinctCount:
        """Return the sketch of the IDs that are in either sketch."""
        return DistinctCount(np.maximum(self._registers, other._registers).tobytes())

    def estimate(self) -> float:
        """Return the estimated number of distinct IDs."""
        empty = _REGISTERS - np.count_nonzero(self._registers)
        # While many registers are empty, their number gives the better estimate.
        if empty:
            linear_count = _REGISTERS * math.log(_REGISTERS / empty)
            if linear_count <= 3 * _REGISTERS:
                return linear_count
        return _ALPHA * _REGISTERS**2 / float(np.exp2(-self._registers.astype(np.float64)).sum())

    def to_bytes(self) -> bytes:
        return self._registers.tobytes()
