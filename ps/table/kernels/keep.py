"""Kernels that create or update embeddings without an optimizer step.

`t` holds the table's arrays (ps.kernels.layout), and `epoch` is the stamp for changed rows. `removed` receives the IDs
of the rows that expire. `mixed` and `found` are scratch for prefetching. A negative row number means that
the ID has no row. A row has `stride` 32-bit words, so 64-bit keys are `stride // 2` apart.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U32, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.expire import find_or_expire_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import ADMITTED, CLOCK_S, grow_index
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.lanes import LANES, broadcast, load_lanes, store_lanes
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import prefetch_ahead, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired, policy_index
from trilith.ps.kernels.push import create_row, create_row_if_admitted
from trilith.ps.kernels.rows import is_live, mark_seen, seen_time_s


@kernel
def ensure_and_touch_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    now_s: Int,
    epoch: np.uint32,
    removed: U64,
    mixed: U64,
    found: I64,
) -> None:
    """Create the missing rows regardless of admission, and mark all rows as seen and changed.

    `removed` needs space for one more ID for each of `fids`.
    """
    admitted_before = t.counters[ADMITTED]
    for i in range(fids.shape[0]):
        prefetch_ahead(t, layout.stride, fids, i, mixed, found)
        fid = load(fids, i)
        row = find_or_expire_row(t, layout, policies, fid, mix64(fid), removed)
        if row < 0:
            t.counters[ADMITTED] += 1
            row = create_row(t, layout, policies, fid, mix64(fid), now_s)
        mark_seen(t, layout, row, now_s, epoch)
    grow_index(t, layout.stride // 2, t.counters[ADMITTED] - admitted_before)


@kernel
def merge_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: F32,
    occurrences: U32,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    retentions: F32,
    removed: U64,
    mixed: U64,
    found: I64,
) -> None:
    """Set each admitted row's weights and optimizer state to offset + retention * current (docs/design/parallel-training.md#copies).

    offsets: float32[n * (width + state_width)]. retentions: float32[n]. occurrences: uint32[n], those for
    admission and expiry. An existing row of a frozen feature is only marked as seen.
    """
    width = layout.width + layout.state_width  # a row's state directly follows its weights
    admitted_before = t.counters[ADMITTED]
    simd_width = width // LANES * LANES

    for i in range(fids.shape[0]):
        prefetch_ahead(t, layout.stride, fids, i, mixed, found)
        fid = load(fids, i)
        count = np.int64(load(occurrences, i))
        seen_s = seen_time_s(now_s, count)
        row = verified_row(t, layout.stride // 2, fids, i, mixed, found)
        # The row may have been created or freed since that lookup began.
        if (
            row < 0
            or not is_live(t, layout, row)
            or is_row_expired(t, layout, policies, row, fid, t.counters[CLOCK_S])
        ):
            row = find_or_expire_row(t, layout, policies, fid, mix64(fid), removed)
        if row < 0:
            row = create_row_if_admitted(t, layout, policies, fid, mix64(fid), count, now_s, salt)
        elif policy_index(policies, fid) == policies.frozen:
            mark_seen(t, layout, row, seen_s, epoch)
            continue

        if row >= 0:
            mark_seen(t, layout, row, seen_s, epoch)
            at = row * layout.stride + layout.weights_at
            for j in range(0, simd_width, LANES):
                lanes = broadcast(load(retentions, i)) * load_lanes(t.words, at + j)
                store_lanes(t.words, at + j, load_lanes(offsets, i * width + j) + lanes)
            for j in range(simd_width, width):
                kept = load(retentions, i) * load(t.words, at + j)
                store(t.words, at + j, load(offsets, i * width + j) + kept)

    grow_index(t, layout.stride // 2, t.counters[ADMITTED] - admitted_before)
