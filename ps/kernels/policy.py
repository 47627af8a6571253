"""Per-feature table settings in the form that kernels read: learning rate, TTL, admission and initializer."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, F64, I64, U8, U16, U64, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.layout import HasRows, RowLayout
from trilith.ps.kernels.references import by_reference

# An infinite TTL that can still be added to last_seen_s without overflow.
NEVER_S = 1 << 62

_SLOT_SHIFT = np.uint64(48)


@by_reference
class SlotPolicies(NamedTuple):
    """The optimizer, TTL, initializer and admission settings of a table and of each feature slot in it.

    Each slot has one of k *policies*, which consist of a TTL and hyperparameters.

    slot_policy: uint8[65536], the index of each slot's policy.
    ttl_s: int64[k], with NEVER_S for no TTL. expires: 1 if any slot has a TTL, else 0.
    hyper: float32[k * HYPER_WIDTH], the optimizer's packed hyperparameters.
    frozen: The index of the policy whose rows take no steps, or -1.
    init_kind, leading_zeros, init_scale, seed: The arguments of ps.kernels.initialize.init_weights().
    The admit_* arrays belong to ps.admission.AdmissionFilter, and have the order of its `kernel_arrays`.
    """

    slot_policy: U8
    ttl_s: I64
    expires: Int
    frozen: Int
    hyper: F32
    optimizer_kind: Int
    init_kind: Int
    leading_zeros: Int
    init_scale: np.float32
    seed: np.uint64
    admit_slot_policy: U8
    admit_policies: F64
    admit_cells: U8
    admit_wide_cells: U16
    admit_periods: I64
    admit_clock: I64
    admit_changed: U64


@inlined
def policy_index(policies: SlotPolicies, fid: np.uint64) -> Int:
    """Return the index of the TTL and hyperparameters that apply to a feature ID."""
    return np.int64(load(policies.slot_policy, np.int64(fid >> _SLOT_SHIFT)))


@inlined
def has_ttl(policies: SlotPolicies, fid: np.uint64) -> bool:
    """Return whether the row of a feature ID can expire."""
    return bool(load(policies.ttl_s, policy_index(policies, fid)) != NEVER_S)


@inlined
def is_row_expired(
    t: HasRows,
    layout: RowLayout,
    policies: SlotPolicies,
    row: Int,
    fid: np.uint64,
    clock_s: Int,
) -> bool:
    """Return whether a row has gone unseen for longer than its TTL, and so counts as missing."""
    if not policies.expires:
        return False
    seen_s = np.int64(load(t.meta, row * layout.stride + layout.last_seen_at))
    return bool(seen_s + load(policies.ttl_s, policy_index(policies, fid)) < clock_s)
