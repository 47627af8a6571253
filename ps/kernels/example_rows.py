"""Kernels that find or create the embedding rows for per-example training, one chunk of examples at a time.

Lookup and training are separate loops, so that each fits in the CPU's registers. This is safe because row
creation does not depend on training results, unless the table evicts. See benchmarks.train, lr_vs_vw.

offsets: int64[n + 1], the start of each example's feature IDs.
rows: int64[room_for_rows(...)]. The row of fids[i] (or -1) is rows[i - offsets[chunk's first example]].
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U64, Int
from trilith.base.jit.decorators import out_of_line
from trilith.ps.kernels.expire import living_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import CLOCK_S, EVICTED, LIVE, find
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import GROUP, STAGES, advance, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_overdue
from trilith.ps.kernels.push import admitted_row
from trilith.ps.kernels.rows import touch

# The number of fids per run, chosen so that their rows are still in the L2 cache when they are updated.
RUN = 2_048


def room_for_rows(longest: int, longest_slates: int = 0) -> int:
    """Return the length of the scratch array for the row numbers and lookup misses of a chunk of examples.

    longest, longest_slates: The most feature IDs in one example, and in one group of overlapping slates.
    """
    return 2 * (max(RUN, longest) + longest_slates)


@out_of_line
def _own_row(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fid: np.uint64,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
) -> Int:
    """Find or create the row of a feature ID. Return -1 if the admission policy rejects the ID."""
    bits = mix64(fid)
    row = living_row(t, layout, policies, fid, bits, removed)
    if row < 0:
        row = admitted_row(t, layout, policies, fid, bits, 1, now_s, salt, capacity_rows, removed)
        if row >= 0:
            # Mark the new row dirty so that replicas get it even if it is never updated.
            touch(t, layout, row, epoch)
    return row


@out_of_line
def _look_up(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    mixed: U64,
    found: I64,
    rows: I64,
) -> Int:
    """Look up existing rows and return the number of misses, which are listed in the second half of `rows`."""
    n, listed_at = fids.shape[0], rows.shape[0] // 2
    groups = (n + GROUP - 1) // GROUP
    clock_s = load(t.counters, CLOCK_S)
    missing = np.int64(0)
    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, layout.stride, fids, group, groups, mixed, found)
        begin = (group - STAGES + 1) * GROUP
        for i in range(max(begin, 0), min(n, begin + GROUP)):
            row = verified_row(t, layout.stride // 2, fids, i, mixed, found)
            if row < 0 or is_overdue(t, layout, policies, row, load(fids, i), clock_s):
                row = np.int64(-1)
                store(rows, listed_at + missing, np.int64(i))
                missing += 1
            store(rows, i, row)
    return missing


@out_of_line
def begin_run(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    ends: I64,
    first: Int,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
    mixed: U64,
    found: I64,
    rows: I64,
) -> tuple[Int, bool]:
    """Find the rows for the next chunk of examples. Return (end of the chunk, whether all rows are ready).

    If creating rows could require eviction, none are created, and each example needs make_rows() first.
    A chunk starts at example `first`, and `ends` (see SlateSteps) keeps it from ending inside a slate.
    """
    begin, last = load(offsets, first), first + 1
    while last + 1 < offsets.shape[0] and load(offsets, last + 1) - begin <= RUN:
        last += 1
    if ends.shape[0]:
        last = load(ends, last - 1)
    missing = _look_up(t, layout, policies, fids[begin : load(offsets, last)], mixed, found, rows)
    if t.counters[LIVE] + missing > capacity_rows:
        return last, False
    example = first
    for at in range(rows.shape[0] // 2, rows.shape[0] // 2 + missing):
        i = load(rows, at)
        while load(offsets, example + 1) <= begin + i:
            example += 1
        fid, own_salt = load(fids, begin + i), salt + np.uint64(example)
        row = _own_row(t, layout, policies, fid, now_s, own_salt, epoch, capacity_rows, removed)
        store(rows, i, row)
    return last, True


@out_of_line
def find_rows(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, fids: U64, rows: I64
) -> None:
    """Look up an example's current rows without creating any. Missing and expired rows yield -1."""
    clock_s = load(t.counters, CLOCK_S)
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        row = find(t, layout.stride // 2, fid, mix64(fid))
        is_gone = row < 0 or is_overdue(t, layout, policies, row, fid, clock_s)
        store(rows, i, np.int64(-1) if is_gone else row)


@out_of_line
def make_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
    rows: I64,
    weights: F32,
) -> bool:
    """Create one example's missing rows, evicting other rows if needed, and return whether any were evicted.

    fids, rows, salt: The values for this example. weights: Receives each row's first weight, or 0 if missing.
    """
    key_stride = layout.stride // 2
    evicted = t.counters[EVICTED]
    for i in range(fids.shape[0]):
        fid, row = load(fids, i), load(rows, i)
        if row < 0 or load(t.keys, row * key_stride) != fid:
            row = _own_row(t, layout, policies, fid, now_s, salt, epoch, capacity_rows, removed)
            store(rows, i, row)
        at = row * layout.stride + layout.weights_at
        store(weights, i, load(t.words, at) if row >= 0 else np.float32(0))
    if t.counters[EVICTED] == evicted:
        return False
    # A later fid of the same example may have evicted the row of an earlier fid.
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        store(rows, i, find(t, key_stride, fid, mix64(fid)))
    return True
