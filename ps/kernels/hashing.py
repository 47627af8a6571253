"""The 64-bit hash of a feature ID, which determines its shard and its position in the table index."""

from __future__ import annotations

import numpy as np

from trilith.base.jit.decorators import inlined

_SHIFT = np.uint64(33)
_MULTIPLY_1 = np.uint64(0xFF51AFD7ED558CCD)
_MULTIPLY_2 = np.uint64(0xC4CEB9FE1A85EC53)


@inlined
def mix64(value: np.uint64) -> np.uint64:
    """Hash a uint64 with the MurmurHash3 finalizer, a bijection with good avalanche behavior."""
    value ^= value >> _SHIFT
    value *= _MULTIPLY_1
    value ^= value >> _SHIFT
    value *= _MULTIPLY_2
    value ^= value >> _SHIFT
    return value
