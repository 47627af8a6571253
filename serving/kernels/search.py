"""Full-scan kernels for retrieval: find a table's changed rows, and the top-k items by dot product."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U64, Bool, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import add_16_floats, copy_16_floats, load, store
from trilith.serving.kernels.intrinsics import fence_acquire, load_acquire
from trilith.serving.kernels.layout import (
    PLACES,
    RowArrays,
    RowFormat,
    entry_slot,
    index_offset,
    slot_fid,
)

# The number of items whose embeddings are stored together in column-major order.
TILE = 64

_SLOT_SHIFT = np.uint64(48)


@kernel
def changed_fids(
    arrays: RowArrays, form: RowFormat, word: Int, slot: Int, seen: U64, out: U64
) -> Int:
    """Write one feature's IDs whose rows changed since the last scan to `out`, and return their count.

    slot: The feature's number, which is the top 16 bits of its IDs. In contrast, entry_slot() is where a row is stored, or
        0 if the entry has no row.
    word: header[INDEX], which selects the active index. An entry of the index changes whenever its row is written.
    seen: A copy of the index from the last scan, which is updated. An index entry that changes during the
        scan is left for the next scan.
    """
    area = index_offset(arrays, word)
    count = np.int64(0)
    for line in range(0, seen.shape[0], PLACES):
        changed_bits = np.uint64(0)
        for at in range(PLACES):
            changed_bits |= load(arrays.entries, area + line + at) ^ load(seen, line + at)
        if changed_bits == 0:
            continue

        for at in range(line, line + PLACES):
            entry = load_acquire(arrays.entries, area + at)
            if entry == load(seen, at):
                continue

            # The ID is valid only if the entry is unchanged after the read (see serving.kernels.reading).
            fid = slot_fid(arrays, form, entry_slot(entry))
            fence_acquire()
            if load_acquire(arrays.entries, area + at) == entry:
                store(seen, at, entry)
                if entry_slot(entry) != 0 and np.int64(fid >> _SLOT_SHIFT) == slot:
                    store(out, count, fid)
                    count += 1
    return count


@inlined
def _replace_heap_min(scores: F32, places: I64, score: np.float32, place: Int) -> None:
    """Replace the root of a min-heap of scores, and restore the heap order."""
    at = np.int64(0)
    size = scores.shape[0]
    while 2 * at + 1 < size:
        child = 2 * at + 1
        if child + 1 < size and load(scores, child + 1) < load(scores, child):
            child += 1
        if load(scores, child) >= score:
            break
        store(scores, at, load(scores, child))
        store(places, at, load(places, child))
        at = child
    store(scores, at, score)
    store(places, at, place)


@kernel
def top_k_dot_products(
    tiles: F32, user_vector: F32, allowed: Bool, sums: F32, scores: F32, places: I64
) -> None:
    """Find the top-k allowed items by bias + dot(user embedding, item embedding), in no particular order.

    tiles: flat float32[tiles, 1 + dim, TILE], the item biases and embeddings.
    user_vector: float32[dim], the user embedding.
    allowed: bool[tiles * TILE].
    sums: float32[TILE], scratch.
    scores: float32[k], initially -inf.
    places: int64[k], the item indices; unused entries are left unchanged.
    """
    dim = user_vector.shape[0]
    for first in range(0, allowed.shape[0], TILE):
        # Start the sums of this tile's items with their biases, and add one dimension at a time, 16 items per call.
        at = first * (1 + dim)
        for lane in range(0, TILE, 16):
            copy_16_floats(sums, lane, tiles, at + lane)
        for d in range(dim):
            weight = load(user_vector, d)
            for lane in range(0, TILE, 16):
                add_16_floats(sums, lane, weight, tiles, at + (1 + d) * TILE + lane)

        # `scores` is a min-heap. Skip the tile if none of its items beats the root.
        kth_score = load(scores, 0)
        better = np.int32(0)
        for i in range(TILE):
            better += np.int32(load(sums, i) > kth_score)
        if better == 0:
            continue
        for i in range(TILE):
            if load(sums, i) > load(scores, 0) and allowed[first + i]:
                _replace_heap_min(scores, places, load(sums, i), first + i)
