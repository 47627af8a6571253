"""The push kernels, which apply summed gradients to rows and create the rows of newly admitted IDs.

A push calls push_existing(), and then push_missing_rows() for the IDs that it lists as missing.

now_s: The event time at which the rows count as seen. epoch: The stamp that marks a row as changed in this sync epoch.
occurrences: How many of an ID's examples are new (ps.messages.RowGradients).
salt: Seeds the admission draws. removed: Receives the IDs of the rows that expire.
mixed: One ID's hash, mix64(fid). In push_existing(), it and `found` are scratch arrays for ps.kernels.lookup.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U32, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.admit import has_admission_policy, observe_and_admit
from trilith.ps.kernels.expire import find_or_expire_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import ADMITTED, CLOCK_S, REJECTED, grow_index, prefetch_lines
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import GROUP, STAGES, advance, verified_row
from trilith.ps.kernels.optimize import HYPER_WIDTH, apply_gradient, init_state
from trilith.ps.kernels.policy import SlotPolicies, has_ttl, is_row_expired, policy_index
from trilith.ps.kernels.rows import allocate_row, mark_seen, seen_time_s

# The prefetch distance for index lines, in fids.
_AHEAD = 8


@inlined
def update_row(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    row: Int,
    fid: np.uint64,
    grads: F32,
    grad_at: Int,
    count: Int,
    now_s: Int,
    epoch: np.uint32,
) -> None:
    """Apply one optimizer step to a row with the sum of `count` gradients, and mark it seen and dirty."""
    at = row * layout.stride
    mark_seen(t, layout, row, now_s, epoch)
    if policy_index(policies, fid) == policies.frozen:
        return
    apply_gradient(
        policies.optimizer_kind,
        t.words,
        at + layout.weights_at,
        at + layout.state_at,
        layout.width,
        grads,
        grad_at,
        policies.hyper,
        policy_index(policies, fid) * HYPER_WIDTH,
        count,
    )


@inlined
def create_row(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fid: np.uint64,
    mixed: np.uint64,
    now_s: Int,
) -> Int:
    """Create and initialize a row for a feature ID that has none, and return the row number."""
    row = allocate_row(t, layout, fid, mixed)
    at = row * layout.stride
    store(t.meta, at + layout.last_seen_at, np.uint32(max(now_s, 0)))
    init_weights(
        policies.init_kind,
        t.words,
        at + layout.weights_at,
        layout.width,
        policies.leading_zeros,
        policies.init_scale,
        policies.seed,
        fid,
    )
    init_state(
        policies.optimizer_kind,
        t.words,
        at + layout.weights_at,
        at + layout.state_at,
        layout.width,
        policies.hyper,
        policy_index(policies, fid) * HYPER_WIDTH,
    )
    return row


@kernel
def push_existing(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    grads: F32,
    counts: U32,
    occurrences: U32,
    now_s: Int,
    epoch: np.uint32,
    mixed: U64,
    found: I64,
    missing: I64,
) -> Int:
    """Apply gradients to the rows that exist, and return the number of feature IDs without a live row.

    fids: uint64[n], unique. grads: float32[n * width], each summed over counts (uint32[n]) examples.
    missing: int64[n], receives the indices of the IDs whose row is missing or expired.
    """
    n = fids.shape[0]
    groups = (n + GROUP - 1) // GROUP
    n_missing = 0
    clock_s = load(t.counters, CLOCK_S)

    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, layout.stride, fids, group, groups, mixed, found)
        if group < STAGES - 1:
            continue  # the pipeline is still filling

        # Handle the group that entered the pipeline STAGES - 1 calls ago.
        begin = (group - STAGES + 1) * GROUP
        for i in range(begin, min(n, begin + GROUP)):
            row = verified_row(t, layout.stride // 2, fids, i, mixed, found)
            fid = load(fids, i)
            # The lookups displace the CPU's own prefetches of the gradients.
            prefetch_line(grads, (i + GROUP) * layout.width)
            if row >= 0 and not is_row_expired(t, layout, policies, row, fid, clock_s):
                grad_at = i * layout.width
                count = np.int64(load(counts, i))
                seen_s = seen_time_s(now_s, np.int64(load(occurrences, i)))
                update_row(t, layout, policies, row, fid, grads, grad_at, count, seen_s, epoch)
            else:
                store(missing, n_missing, np.int64(i))
                n_missing += 1
    return n_missing


@inlined
def create_row_if_admitted(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fid: np.uint64,
    mixed: np.uint64,
    occurrences: Int,
    now_s: Int,
    salt: np.uint64,
) -> Int:
    """Create and return a row for a new feature ID, or return -1 if admission rejects the ID.

    An ID without a new occurrence gets a row only if its feature has neither an admission policy nor a TTL.
    The caller has checked the capacity.
    """
    if not occurrences and (
        has_admission_policy(fid, policies.admit_slot_policy) or has_ttl(policies, fid)
    ):
        return -1
    if not observe_and_admit(
        fid,
        occurrences,
        salt,
        policies.admit_slot_policy,
        policies.admit_policies,
        policies.admit_cells,
        policies.admit_wide_cells,
        policies.admit_periods,
        policies.admit_clock,
        policies.admit_changed,
    ):
        t.counters[REJECTED] += occurrences
        return -1
    t.counters[ADMITTED] += 1
    return create_row(t, layout, policies, fid, mixed, now_s)


@kernel
def push_missing_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    grads: F32,
    counts: U32,
    occurrences: U32,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    missing: I64,
    n_missing: Int,
    removed: U64,
) -> None:
    """Create rows for the IDs in missing[:n_missing] that pass admission, and apply their gradients.

    `removed` needs space for n_missing more IDs, since each can replace its expired row.
    """
    for at in range(min(_AHEAD, n_missing)):
        prefetch_lines(t, mix64(load(fids, load(missing, at))))
    for at in range(n_missing):
        if at + _AHEAD < n_missing:
            prefetch_lines(t, mix64(load(fids, load(missing, at + _AHEAD))))

        i = load(missing, at)
        fid = load(fids, i)
        mixed = mix64(fid)
        # The row was missing or expired, but a duplicate of this fid may have created it since.
        row = find_or_expire_row(t, layout, policies, fid, mixed, removed)
        new_count = np.int64(load(occurrences, i))
        if row < 0:
            row = create_row_if_admitted(t, layout, policies, fid, mixed, new_count, now_s, salt)
        if row >= 0:
            count = np.int64(load(counts, i))
            seen_s = seen_time_s(now_s, new_count)
            update_row(t, layout, policies, row, fid, grads, i * layout.width, count, seen_s, epoch)

    grow_index(t, layout.stride // 2, n_missing)
