"""Kernels that expire rows after their feature's TTL, and evict least recently seen rows from a full table.

Expiry depends only on event time. An expired row reads as missing at once, and is freed by the next gradient
update for its ID. An incremental sweep reclaims the expired rows that are never accessed.

`hand` is the position of a circular scan over the rows, which the sweep and eviction share (t.counters[HAND]).
`removed` lists the IDs of freed rows, and t.counters[REMOVED] is its length. `mixed` is mix64(fid).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import (
    CLOCK_S,
    EVICTED,
    EXPIRED,
    FREE_HEAD,
    HAND,
    NEXT_ROW,
    REMOVED,
    find_row,
    prefetch_lines,
)
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.rows import free_row, is_live

# Live rows sampled per eviction. On average, the oldest of 32 is among the oldest 3 % of all rows.
_EVICTION_SAMPLE = 32
# The prefetch distance for sampled rows.
_ROWS_AHEAD = 4 * _EVICTION_SAMPLE
_NEVER, _SHIFT_32 = np.uint64((1 << 64) - 1), np.uint64(32)


@inlined
def _free_and_record(
    t: TableArrays, layout: RowLayout, fid: np.uint64, mixed: np.uint64, removed: U64
) -> None:
    free_row(t, layout, fid, mixed)
    store(removed, t.counters[REMOVED], fid)
    t.counters[REMOVED] += 1


@inlined
def find_or_expire_row(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fid: np.uint64,
    mixed: np.uint64,
    removed: U64,
) -> Int:
    """Return the row of a single feature ID, or -1 if it has none. An expired row is freed first."""
    row = find_row(t, layout.stride // 2, fid, mixed)
    if row >= 0 and is_row_expired(t, layout, policies, row, fid, t.counters[CLOCK_S]):
        _free_and_record(t, layout, fid, mixed, removed)
        t.counters[EXPIRED] += 1
        row = np.int64(-1)
    return row


@kernel
def sweep_expired_rows(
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
            if is_row_expired(t, layout, policies, hand, fid, clock_s):
                _free_and_record(t, layout, fid, mix64(fid), removed)
                t.counters[EXPIRED] += 1
        hand += 1
    t.counters[HAND] = hand


@kernel
def count_expired(t: TableArrays, layout: RowLayout, policies: SlotPolicies, clock_s: Int) -> Int:
    """Count the rows that have expired at clock_s."""
    overdue = 0
    for row in range(t.counters[NEXT_ROW]):
        if is_live(t, layout, row):
            fid = load(t.keys, row * (layout.stride // 2))
            overdue += is_row_expired(t, layout, policies, row, fid, clock_s)
    return overdue


@inlined
def _recency_key(t: TableArrays, layout: RowLayout, row: Int) -> np.uint64:
    """Return a key that orders rows by their last-seen time, and then by the epoch stamp of their last change."""
    seen_s = np.uint64(load(t.meta, row * layout.stride + layout.last_seen_at))
    return seen_s << _SHIFT_32 | np.uint64(load(t.meta, row * layout.stride + layout.epoch_at))


@inlined
def _oldest_row(t: TableArrays, layout: RowLayout, hand: Int) -> tuple[Int, Int]:
    """Return the least recently used row of the sample that starts at `hand`, or -1, and the sample's end."""
    oldest: Int = np.int64(-1)
    used_rows = t.counters[NEXT_ROW]
    oldest_recency = _NEVER
    compared = 0

    if hand + _EVICTION_SAMPLE <= used_rows and t.counters[FREE_HEAD] < 0:
        # A full table has no free rows, so this loop needs no branches.
        for k in range(_EVICTION_SAMPLE):
            prefetch_line(t.meta, (hand + k + _ROWS_AHEAD) * layout.stride + layout.epoch_at)
            recency = _recency_key(t, layout, hand + k)
            oldest = hand + k if recency < oldest_recency else oldest
            oldest_recency = min(recency, oldest_recency)
        return oldest, hand + _EVICTION_SAMPLE

    # Otherwise the sample skips free rows, and wraps around at the end of the table.
    for _ in range(used_rows):
        if hand >= used_rows:
            hand = np.int64(0)
        if is_live(t, layout, hand):
            recency = _recency_key(t, layout, hand)
            oldest = hand if recency < oldest_recency else oldest
            oldest_recency = min(recency, oldest_recency)
            compared += 1
        hand += 1
        if compared == _EVICTION_SAMPLE:
            break
    return oldest, hand


@inlined
def evict_one(t: TableArrays, layout: RowLayout, policies: SlotPolicies, removed: U64) -> None:
    """Evict the least recently seen row of a sample, and append its feature ID to `removed`."""
    oldest, hand = _oldest_row(t, layout, t.counters[HAND])
    t.counters[HAND] = hand
    if oldest >= 0:
        # Sampling twice costs less than waiting for the index entry of the next row to evict.
        next_oldest = _oldest_row(t, layout, hand)[0]
        prefetch_lines(t, mix64(load(t.keys, next_oldest * (layout.stride // 2))))

        fid = load(t.keys, oldest * (layout.stride // 2))
        is_expired = is_row_expired(t, layout, policies, oldest, fid, t.counters[CLOCK_S])
        t.counters[EXPIRED if is_expired else EVICTED] += 1
        _free_and_record(t, layout, fid, mix64(fid), removed)


@kernel
def remove_rows(t: TableArrays, layout: RowLayout, fids: U64, removed: U64) -> None:
    """Free the rows of the given feature IDs, and append the IDs that had a row to `removed`."""
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        if free_row(t, layout, fid, mix64(fid)) >= 0:
            store(removed, t.counters[REMOVED], fid)
            t.counters[REMOVED] += 1
