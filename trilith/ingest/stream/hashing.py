"""Hash record keys into reproducible random numbers, a whole column at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64, U64, Int

_WEYL = np.uint64(0x9E3779B97F4A7C15)
_MULTIPLIER_1 = np.uint64(0xBF58476D1CE4E5B9)
_MULTIPLIER_2 = np.uint64(0x94D049BB133111EB)


def salted_hash(keys: U64, salts: U64 | Int) -> U64:
    """Hash each (key, salt) pair with SplitMix64, like ingest.kernels.draws.mixed."""
    z = keys + _WEYL * (np.atleast_1d(salts).astype(np.uint64) + np.uint64(1))
    z ^= z >> np.uint64(30)
    z *= _MULTIPLIER_1
    z ^= z >> np.uint64(27)
    z *= _MULTIPLIER_2
    hashes: U64 = z ^ (z >> np.uint64(31))
    return hashes


def hash_uniform(keys: U64, salts: U64 | Int) -> F64:
    """Map each (key, salt) pair to a number in [0, 1)."""
    numbers: F64 = (salted_hash(keys, salts) >> np.uint64(11)).astype(np.float64) / (1 << 53)
    return numbers
