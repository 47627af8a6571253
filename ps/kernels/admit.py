"""Admission kernels, which decide during an insert whether a new feature ID gets an embedding row.

slot_policy: uint8[65536], the policy number of each feature slot. Policy 0 admits every ID.
policies: float64[2 * n], the kind and parameter of each policy.
cells, wide_cells, periods, clock, changed: The arrays of the count-min sketch (ps.kernels.sketch).
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.sketch import SEED, sketch_add

ADMIT_ALL = 0
ADMIT_AFTER = 1  # parameter: occurrences
ADMIT_WITH_PROBABILITY = 2  # parameter: probability of one occurrence

_SLOT_SHIFT = np.uint64(48)
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_SHIFT_11 = np.uint64(11)


@inlined
def has_admission_policy(fid: np.uint64, slot_policy: np.ndarray) -> bool:
    """Return whether new IDs of this feature must pass an admission policy before they get an embedding."""
    return bool(load(slot_policy, np.int64(fid >> _SLOT_SHIFT)) != ADMIT_ALL)


@inlined
def poisson_admits(
    seed: np.uint64, fid: np.uint64, salt: np.uint64, count: Int, probability: np.float64
) -> bool:
    """Admit a feature ID with probability 1 - (1 - p)^count, deterministically from a hash.

    salt: Distinguishes occurrences of the same ID. Derive it from the stream position.
    """
    bits = mix64(mix64(mix64(seed + _GOLDEN) ^ fid) + (salt + np.uint64(1)) * _GOLDEN)

    # The top 53 bits give a uniform float in [0, 1).
    uniform = np.float64(np.int64(bits >> _SHIFT_11)) * 2.0**-53
    if count == 1:
        return bool(uniform < probability)
    # This is 1 - (1 - p)^count, computed so that it stays accurate for a small p.
    return bool(uniform < -math.expm1(np.float64(count) * math.log1p(-probability)))


@inlined
def observe_and_admit(
    fid: np.uint64,
    count: Int,
    salt: np.uint64,
    slot_policy: np.ndarray,
    policies: np.ndarray,
    cells: np.ndarray,
    wide_cells: np.ndarray,
    periods: np.ndarray,
    clock: np.ndarray,
    changed: np.ndarray,
) -> bool:
    """Record `count` occurrences of a new feature ID, and return whether it should now get an embedding row."""
    policy = np.int64(load(slot_policy, np.int64(fid >> _SLOT_SHIFT)))
    if policy == ADMIT_ALL:
        return True
    parameter = load(policies, 2 * policy + 1)
    if load(policies, 2 * policy) == ADMIT_AFTER:
        return bool(sketch_add(fid, count, cells, wide_cells, periods, clock, changed) >= parameter)
    return poisson_admits(np.uint64(load(clock, SEED)), fid, salt, count, parameter)
