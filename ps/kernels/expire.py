"""Kernels that expire rows after their feature's TTL, and evict least recently seen rows from a full table.

Expiry depends only on event time. An expired row reads as missing at once, and is freed by the next gradient
update for its ID. An incremental sweep reclaims the expired rows that are never accessed.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import CLOCK_S, EVICTED, EXPIRED, HAND, NEXT_ROW, REMOVED, find
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.policy import SlotPolicies, is_overdue
from trilith.ps.kernels.rows import free_row, is_live

# Live rows sampled per eviction. On average, the oldest of 32 is among the oldest 3 % of all rows.
_EVICTION_SAMPLE = 32


@inlined
def _free(
    t: TableArrays, layout: RowLayout, fid: np.uint64, mixed: np.uint64, removed: U64
) -> None:
    free_row(t, layout, fid, mixed)
    store(removed, t.counters[REMOVED], fid)
    t.counters[REMOVED] += 1


@inlined
def living_row(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fid: np.uint64,
    mixed: np.uint64,
    removed: U64,
) -> Int:
    """Return the row of a single feature ID, or -1 if it has none. An expired row is freed first."""
    row = find(t, layout.stride // 2, fid, mixed)
    if row >= 0 and is_overdue(t, layout, policies, row, fid, t.counters[CLOCK_S]):
        _free(t, layout, fid, mixed, removed)
        t.counters[EXPIRED] += 1
        row = np.int64(-1)
    return row


@kernel
def expire(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, budget_rows: Int, removed: U64
) -> None:
    """Scan the next `budget_rows` rows of a circular sweep over the table, and free the expired rows.

    Their feature IDs are appended to `removed`, which needs space for `budget_rows` more.
    """
    used = t.counters[NEXT_ROW]
    hand = t.counters[HAND]
    clock_s = t.counters[CLOCK_S]
    for _ in range(min(budget_rows, used)):
        if hand >= used:
            hand = 0
        if is_live(t, layout, hand):
            fid = load(t.keys, hand * (layout.stride // 2))
            if is_overdue(t, layout, policies, hand, fid, clock_s):
                _free(t, layout, fid, mix64(fid), removed)
                t.counters[EXPIRED] += 1
        hand += 1
    t.counters[HAND] = hand


@kernel
def count_overdue(t: TableArrays, layout: RowLayout, policies: SlotPolicies, clock_s: Int) -> Int:
    """Count the rows that have expired at clock_s."""
    overdue = 0
    for row in range(t.counters[NEXT_ROW]):
        if is_live(t, layout, row):
            fid = load(t.keys, row * (layout.stride // 2))
            overdue += is_overdue(t, layout, policies, row, fid, clock_s)
    return overdue


@inlined
def evict_one(t: TableArrays, layout: RowLayout, policies: SlotPolicies, removed: U64) -> None:
    """Evict the least recently seen row of a sample, and append its feature ID to `removed`.

    Rows with equal times are ordered by the stamp of their last change (TableRows.next_epoch).
    """
    used = t.counters[NEXT_ROW]
    hand = t.counters[HAND]
    oldest_row = np.int64(-1)
    oldest_s = oldest_stamp = np.int64(0)
    compared = 0
    for _ in range(used):
        if hand >= used:
            hand = 0
        if is_live(t, layout, hand):
            seen_s = np.int64(load(t.meta, hand * layout.stride + layout.last_seen_at))
            stamp = np.int64(load(t.meta, hand * layout.stride + layout.epoch_at))
            if oldest_row < 0 or seen_s < oldest_s or (seen_s == oldest_s and stamp < oldest_stamp):
                oldest_row, oldest_s, oldest_stamp = np.int64(hand), seen_s, stamp
            compared += 1
        hand += 1
        if compared == _EVICTION_SAMPLE:
            break
    t.counters[HAND] = hand
    if oldest_row >= 0:
        fid = load(t.keys, oldest_row * (layout.stride // 2))
        overdue = is_overdue(t, layout, policies, oldest_row, fid, t.counters[CLOCK_S])
        t.counters[EXPIRED if overdue else EVICTED] += 1
        _free(t, layout, fid, mix64(fid), removed)


@kernel
def remove_rows(t: TableArrays, layout: RowLayout, fids: U64, removed: U64) -> None:
    """Free the rows of the given feature IDs, and append the IDs that had a row to `removed`."""
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        if free_row(t, layout, fid, mix64(fid)) >= 0:
            store(removed, t.counters[REMOVED], fid)
            t.counters[REMOVED] += 1
