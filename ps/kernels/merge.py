"""Kernels that merge many blocks (incremental updates) by feature ID and apply them to a base snapshot.

A change set holds the newest change of each feature ID: a removal or a new row. An open-addressing index of
32-bit entry numbers locates the entries; -1 marks an empty position.

To apply changes to a part of a base snapshot, call overlay_changes() and then gather_new_rows(). The first marks the
changes that it has used as PLACED, and the second copies the rows that are left. In both, `kinds` and the `changed_*`
arrays are the change set, and order[begin:end] lists the numbers of the entries to apply.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I32, I64, U8, U32, U64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.routing import bucket_of_fid
from trilith.ps.kernels.rows import copy_floats

# The kinds of entries.
REMOVED = np.uint8(0)
ROW = np.uint8(1)
PLACED = np.uint8(2)  # a row that has replaced an older one in the base

_LINE_FLOATS = 16
_AHEAD = 12  # prefetch distance in rows: about as many as memory can have in flight


@inlined
def _find_index_position(index: np.ndarray, fids: np.ndarray, fid: np.uint64) -> np.int64:
    """Return the hash table position of a feature ID, or the empty position where it would be inserted."""
    mask = index.shape[0] - 1
    slot = np.int64(mix64(fid)) & mask
    entry = np.int64(load(index, slot))
    while entry >= 0 and load(fids, entry) != fid:
        slot = (slot + 1) & mask
        entry = np.int64(load(index, slot))
    return np.int64(slot)


@inlined
def _prefetch_entry(
    kinds: U8, last_seen_s: U32, weights: F32, state: F32, entry: Int, width: Int, state_width: Int
) -> None:
    prefetch_line(kinds, entry)
    prefetch_line(last_seen_s, entry)
    for at in range(0, width, _LINE_FLOATS):
        prefetch_line(weights, entry * width + at)
    for at in range(0, state_width, _LINE_FLOATS):
        prefetch_line(state, entry * state_width + at)


@kernel
def fill_index(index: I32, fids: U64, n: Int) -> None:
    """Build a hash index of the first n feature IDs, which must be distinct. len(index) is a power of 2 > n."""
    for slot in range(index.shape[0]):
        store(index, slot, np.int32(-1))
    for entry in range(n):
        later_fid = load(fids, min(entry + 2 * _AHEAD, n - 1))
        prefetch_line(index, np.int64(mix64(later_fid)) & (index.shape[0] - 1))
        store(index, _find_index_position(index, fids, load(fids, entry)), np.int32(entry))


@with_signature(read_only="removed new_fids new_last_seen_s new_weights new_state")
@kernel
def merge_into_change_set(
    index: I32,
    fids: U64,
    kinds: U8,
    last_seen_s: U32,
    weights: F32,
    state: F32,
    n: Int,
    width: Int,
    state_width: Int,
    removed: U64,
    new_fids: U64,
    new_last_seen_s: U32,
    new_weights: F32,
    new_state: F32,
    first_bucket: Int,
    end_bucket: Int,
) -> Int:
    """Merge one incremental update (removals, then rows) into a change set, and return the set's new size.

    Only IDs in hash buckets [first_bucket, end_bucket) are merged. The set is kinds (uint8[c]), fids
    (uint64[c]), last_seen_s (uint32[c]), weights (float32[c * width]) and state (float32[c * state_width]).
    It has n entries. Both the set and its index need space for all entries of the update.
    """
    for i in range(removed.shape[0]):
        fid = load(removed, i)
        bucket = bucket_of_fid(fid)
        if bucket < first_bucket or bucket >= end_bucket:
            continue
        slot = _find_index_position(index, fids, fid)
        entry: Int = np.int64(load(index, slot))
        if entry < 0:
            entry = n
            n += 1
            store(index, slot, np.int32(entry))
            store(fids, entry, fid)
        store(kinds, entry, REMOVED)

    mask = index.shape[0] - 1
    last = new_fids.shape[0] - 1
    for i in range(new_fids.shape[0]):
        # Prefetch in two stages: the index position of a later ID, and the entry of a nearer one.
        later_fid = load(new_fids, min(i + 2 * _AHEAD, last))
        prefetch_line(index, np.int64(mix64(later_fid)) & mask)
        nearer_fid = load(new_fids, min(i + _AHEAD, last))
        ahead = np.int64(load(index, np.int64(mix64(nearer_fid)) & mask))
        ahead = ahead if ahead >= 0 else np.int64(0)
        prefetch_line(fids, ahead)
        _prefetch_entry(kinds, last_seen_s, weights, state, ahead, width, state_width)

        fid = load(new_fids, i)
        bucket = bucket_of_fid(fid)
        if bucket < first_bucket or bucket >= end_bucket:
            continue

        slot = _find_index_position(index, fids, fid)
        entry = np.int64(load(index, slot))
        if entry < 0:
            entry = n
            n += 1
            store(index, slot, np.int32(entry))
            store(fids, entry, fid)

        store(kinds, entry, ROW)
        store(last_seen_s, entry, load(new_last_seen_s, i))
        copy_floats(weights, entry * width, new_weights, i * width, width)
        copy_floats(state, entry * state_width, new_state, i * state_width, state_width)
    return n


@kernel
def overlay_changes(
    index: I32,
    matched_rows: I64,
    matched: I64,
    changed_fids: U64,
    kinds: U8,
    changed_last_seen_s: U32,
    changed_weights: F32,
    changed_state: F32,
    order: I64,
    begin: Int,
    end: Int,
    width: Int,
    state_width: Int,
    fids: U64,
    last_seen_s: U32,
    weights: F32,
    state: F32,
) -> Int:
    """Apply the changes order[begin:end] to a base snapshot's rows in place, and return the new row count.

    The last row fills the gap of a removed row. Changes that replace an existing row are marked PLACED.
    Scratch: index, with a power-of-two size > end - begin; matched_rows and matched, int64[end - begin].
    """
    # Index the changes by feature ID.
    for empty in range(index.shape[0]):
        store(index, empty, np.int32(-1))
    for i in range(begin, end):
        prefetch_line(changed_fids, load(order, min(i + 2 * _AHEAD, end - 1)))
        entry = load(order, i)
        slot = _find_index_position(index, changed_fids, load(changed_fids, entry))
        store(index, slot, np.int32(entry))

    # List the base snapshot's rows that have a change, in ascending order. Row matched_rows[i] has the entry matched[i].
    n: Int = fids.shape[0]
    n_matched = np.int64(0)
    for at in range(n):
        slot = _find_index_position(index, changed_fids, load(fids, at))
        entry = np.int64(load(index, slot))
        if entry >= 0:
            store(matched_rows, n_matched, np.int64(at))
            store(matched, n_matched, entry)
            n_matched += 1

    # Overwrite the rows that have a newer version.
    for i in range(n_matched):
        if i + _AHEAD < n_matched:
            ahead = load(matched, i + _AHEAD)
            _prefetch_entry(
                kinds,
                changed_last_seen_s,
                changed_weights,
                changed_state,
                ahead,
                width,
                state_width,
            )
        entry = load(matched, i)
        if load(kinds, entry) == ROW:
            row = load(matched_rows, i)
            store(kinds, entry, PLACED)
            store(last_seen_s, row, load(changed_last_seen_s, entry))
            copy_floats(weights, row * width, changed_weights, entry * width, width)
            copy_floats(state, row * state_width, changed_state, entry * state_width, state_width)

    # Remove rows. Go backward, so that the row that fills a gap is never one that is still to be removed.
    for back in range(n_matched):
        last = n_matched - 1 - back
        if load(kinds, load(matched, last)) == REMOVED:
            row = load(matched_rows, last)
            n -= 1
            store(fids, row, load(fids, n))
            store(last_seen_s, row, load(last_seen_s, n))
            copy_floats(weights, row * width, weights, n * width, width)
            copy_floats(state, row * state_width, state, n * state_width, state_width)
    return n


@kernel
def gather_new_rows(
    changed_fids: U64,
    kinds: U8,
    changed_last_seen_s: U32,
    changed_weights: F32,
    changed_state: F32,
    order: I64,
    begin: Int,
    end: Int,
    width: Int,
    state_width: Int,
    fids: U64,
    last_seen_s: U32,
    weights: F32,
    state: F32,
) -> Int:
    """Copy the changed rows in order[begin:end] that are new to the base snapshot, and return their count."""
    n: Int = np.int64(0)
    for i in range(begin, end):
        entry = load(order, i)
        if load(kinds, entry) != ROW:
            continue
        store(fids, n, load(changed_fids, entry))
        store(last_seen_s, n, load(changed_last_seen_s, entry))
        copy_floats(weights, n * width, changed_weights, entry * width, width)
        copy_floats(state, n * state_width, changed_state, entry * state_width, state_width)
        n += 1
    return n
