"""Kernels that expire rows after their feature's TTL, and remove given rows.

Expiry depends only on event time. An expired row reads as missing at once, and is freed by the next gradient
update for its ID. An incremental sweep reclaims the expired rows that are never accessed.

`hand` is the position of that circular sweep over the rows (t.counters[HAND]).
`removed` lists the IDs of freed rows, and t.counters[REMOVED] is its length. `mixed` is mix64(fid).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import (
    CLOCK_S,
    EXPIRED,
    HAND,
    NEXT_ROW,
    REMOVED,
    find_row,
    prefetch_lines,
)
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.rows import free_row, is_live

# The prefetch distance for the index entries of rows to remove.
_AHEAD = 8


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


@kernel
def remove_rows(t: TableArrays, layout: RowLayout, fids: U64, removed: U64) -> None:
    """Free the rows of the given feature IDs, and append the IDs that had a row to `removed`."""
    for i in range(fids.shape[0]):
        if i + _AHEAD < fids.shape[0]:
            prefetch_lines(t, mix64(load(fids, i + _AHEAD)))
        fid = load(fids, i)
        if free_row(t, layout, fid, mix64(fid)) >= 0:
            store(removed, t.counters[REMOVED], fid)
            t.counters[REMOVED] += 1
