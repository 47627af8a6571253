"""Kernels that list a table's rows and write whole rows in bulk.

`t.keys` views the rows as uint64, so keys are `layout.stride // 2` apart. Kernels that insert rows do not check the
table's capacity, so the caller must.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U32, U64, Bool, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import (
    CLOCK_S,
    NEXT_ROW,
    TAGS_PER_LINE,
    find_row,
    first_line,
    grow_index,
    prefetch_insert_line,
    prefetch_lines,
)
from trilith.ps.kernels.intrinsics import count_bits, load, prefetch_line, store
from trilith.ps.kernels.layout import ReadArrays, RowLayout, TableArrays
from trilith.ps.kernels.lookup import GROUP, RING, STAGES, advance, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.rows import allocate_row, copy_floats, is_live, mark_row_dirty

_ONE = np.uint64(1)
_WRAP = RING - 1


@kernel
def mark_live(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, clock_s: Int, marks: U64
) -> Int:
    """Set the bit of every live row in `marks` (zeroed uint64[>= rows / 64]), and return their count.

    Rows that have expired at clock_s are skipped. With clock_s 0, no row counts as expired.
    """
    live = 0
    for row in range(t.counters[NEXT_ROW]):
        if is_live(t, layout, row) and not is_row_expired(
            t, layout, policies, row, load(t.keys, row * (layout.stride // 2)), clock_s
        ):
            word = row >> 6  # each word has the bits of 64 rows
            store(marks, word, load(marks, word) | (_ONE << np.uint64(row & 63)))
            live += 1
    return live


@kernel
def count_marks(marks: U64, n_words: Int) -> Int:
    """Count the set bits in marks[:n_words]."""
    total = np.int64(0)
    for i in range(n_words):
        total += count_bits(load(marks, i))
    return total


@inlined
def _write_row(
    t: TableArrays,
    layout: RowLayout,
    row: Int,
    i: Int,
    last_seen_s: U32,
    weights: F32,
    state: F32,
    has_state: bool,
) -> None:
    """Copy entry i of the input arrays into table row `row`."""
    base = row * layout.stride
    store(t.meta, base + layout.last_seen_at, load(last_seen_s, i))
    copy_floats(t.words, base + layout.weights_at, weights, i * layout.width, layout.width)
    if has_state:
        copy_floats(
            t.words,
            base + layout.state_at,
            state,
            i * layout.state_width,
            layout.state_width,
        )


@kernel
def upsert_rows(
    t: TableArrays,
    layout: RowLayout,
    fids: U64,
    last_seen_s: U32,
    weights: F32,
    state: F32,
    epoch: np.uint32,
    mark: bool,
    mixed: U64,
    found: I64,
) -> Int:
    """Insert or overwrite whole embedding rows, and return the number of rows created.

    fids: uint64[n]. If `state` is empty, as on a replica, the optimizer state is left unchanged.
    mark: Whether to mark the rows as changed in the current sync epoch.
    mixed, found: Scratch for the pipelined lookup (ps.kernels.lookup).
    """
    n = fids.shape[0]
    groups = (n + GROUP - 1) // GROUP
    has_state = state.shape[0] > 0
    created = 0

    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, layout.stride, fids, group, groups, mixed, found)
        if group < STAGES - 1:
            continue  # the pipeline is still filling

        # Handle the group that entered the pipeline STAGES - 1 calls ago.
        begin = (group - STAGES + 1) * GROUP
        for i in range(begin, min(n, begin + GROUP)):
            row = verified_row(t, layout.stride // 2, fids, i, mixed, found)
            fid = load(fids, i)
            if row < 0:
                bits = mix64(fid)
                # The staged lookup missed, but a duplicate of this fid may have created the row since.
                row = find_row(t, layout.stride // 2, fid, bits)
                if row < 0:
                    row = allocate_row(t, layout, fid, bits)
                    created += 1
            if mark:
                mark_row_dirty(t, layout, row, epoch)
            _write_row(t, layout, row, i, last_seen_s, weights, state, has_state)
    if mark:
        grow_index(t, layout.stride // 2, created)
    return created


@kernel
def insert_new_rows(
    t: TableArrays,
    layout: RowLayout,
    fids: U64,
    last_seen_s: U32,
    weights: F32,
    state: F32,
    mixed: U64,
) -> None:
    """Insert whole rows for unique feature IDs (uint64[n]) that are known to be absent, without a lookup.

    The rows are not marked as changed. mixed: uint64[RING], scratch. For an empty `state`, see upsert_rows().
    """
    n = fids.shape[0]
    has_state = state.shape[0] > 0
    # Spread the prefetches over the inserts, because the CPU drops some if many are issued at once. Each iteration
    # hashes ID i + GROUP and prefetches its first index line, prefetches the line that will take ID i + GROUP / 2, and
    # inserts ID i. `mixed` is a ring buffer of the hashes.
    for i in range(-GROUP, n):
        if i + GROUP < n:
            bits = mix64(load(fids, i + GROUP))
            store(mixed, (i + GROUP) & _WRAP, bits)
            prefetch_line(t.tags, first_line(bits, t) * TAGS_PER_LINE)
        if 0 <= i + GROUP // 2 < n:
            prefetch_insert_line(t, load(mixed, (i + GROUP // 2) & _WRAP))
        if i >= 0:
            row = allocate_row(t, layout, load(fids, i), load(mixed, i & _WRAP))
            _write_row(t, layout, row, i, last_seen_s, weights, state, has_state)


@kernel
def contains(
    t: ReadArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    clock_s: Int,
    present: Bool,
) -> None:
    """Set present[i] to whether the feature ID fids[i] has a row that has not expired at time `clock_s`."""
    for i in range(fids.shape[0]):
        prefetch_lines(t, mix64(load(fids, min(i + GROUP // 2, fids.shape[0] - 1))))
        fid = load(fids, i)
        row = find_row(t, layout.stride // 2, fid, mix64(fid))
        present[i] = row >= 0 and not is_row_expired(t, layout, policies, row, fid, clock_s)


@kernel
def find_live_row(t: ReadArrays, layout: RowLayout, policies: SlotPolicies, fid: np.uint64) -> Int:
    """Return the row number of a feature ID, or -1 if its row is missing or expired."""
    row = find_row(t, layout.stride // 2, fid, mix64(fid))
    if row >= 0 and is_row_expired(t, layout, policies, row, fid, load(t.counters, CLOCK_S)):
        return np.int64(-1)
    return row
