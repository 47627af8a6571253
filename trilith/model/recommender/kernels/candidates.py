"""Kernels that collect the candidates of r requests. Arrays are flat, and items are identities or -1 for none.

Each request has a hash set of `size` cells, a power of 2. A cell of `keys` holds an identity plus 1, and its
cell of `numbers` the candidate's number, or -1 if the item is excluded.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I32, I64, U32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.recommender.kernels.merges import (
    ENTRY,
    LIST_HEAD,
    LIST_TOTAL,
    LIST_UNIT,
    LIST_USED,
)
from trilith.ps.kernels.intrinsics import load, store

# The sums of an item's shares in the "after" lists and then in the "before" lists. Each has the list of the newest
# item, the lists of recent items, all lists, the list of the second newest item, and the square roots of the recent
# shares, which favor items that many lists agree on. Then come its number of lists and its largest weighted share.
_EACH_SIDE = 5
VOTES, LARGEST, SUMS = 10, 11, 12
_RECENT, _LASTING = np.float32(0.7), np.float32(0.97)
_ZERO, _ONE = np.float32(0), np.float32(1)


@inlined
def _find_cell(keys: I64, begin: Int, size: Int, item: Int) -> Int:
    """Return the index of an item's cell in a hash set, or of the empty cell where it belongs."""
    at = np.int64(np.uint64(item) * np.uint64(0x9E3779B97F4A7C15) >> np.uint64(40)) & (size - 1)
    while load(keys, begin + at) != 0 and load(keys, begin + at) != item + 1:
        at = (at + 1) & (size - 1)
    return begin + at


@kernel
def add_candidates(
    keys: I64, numbers: I32, items: I64, counts: I64, offered: I64, limit: Int, found: I64
) -> None:
    """Add the first `limit` offered items of each request that are not excluded. A limit of -1 excludes all.

    items: int64[r * most], the candidates, of which each request has counts[i]. offered: int64[r * k].
    found: Receives each offered item's number among the request's candidates, or -1.
    """
    requests = counts.shape[0]
    size, most = keys.shape[0] // requests, items.shape[0] // requests
    per_request = offered.shape[0] // requests
    for r in range(requests):
        left = limit
        for i in range(r * per_request, (r + 1) * per_request):
            item = load(offered, i)
            store(found, i, np.int64(-1))
            if item < 0 or left == 0:
                continue
            at, count = _find_cell(keys, r * size, size, item), load(counts, r)
            if load(keys, at) == 0 and (limit < 0 or count < most):
                store(keys, at, item + 1)
                store(numbers, at, np.int32(-1 if limit < 0 else count))
                if limit > 0:
                    store(items, r * most + count, item)
                    store(counts, r, count + 1)
            if load(keys, at) != 0 and load(numbers, at) >= 0:
                store(found, i, np.int64(load(numbers, at)))
                left -= 1


@inlined
def _kth_largest(values: F32, count: Int, k: Int) -> np.float32:
    """Return the value at index k of the first `count` values in descending order. Reorders them."""
    low, high = np.int64(0), count - 1
    while low < high:
        pivot, i, j = load(values, (low + high) // 2), low, high
        while i <= j:
            while load(values, i) > pivot:
                i += 1
            while load(values, j) < pivot:
                j -= 1
            if i <= j:
                swapped = load(values, i)
                store(values, i, load(values, j))
                store(values, j, swapped)
                i, j = i + 1, j - 1
        if k <= j:
            high = j
        elif k >= i:
            low = i
        else:
            break
    return np.float32(load(values, k))


@inlined
def _relatedness(sums: F32, at: Int) -> np.float32:
    after, before = load(sums, at + 1) + load(sums, at + 2), at + _EACH_SIDE
    return np.float32(after + np.float32(0.5) * (load(sums, before + 1) + load(sums, before + 2)))


@kernel
def add_neighbor_candidates(
    keys: I64,
    numbers: I32,
    items: I64,
    counts: I64,
    words: U32,
    floats: F32,
    width: Int,
    places: I64,
    weights: F32,
    limits: I64,
    cells: I64,
    ranks: I32,
    met: I64,
    sums: F32,
    causes: I32,
    scores: F32,
    out: F32,
    out_causes: I32,
) -> None:
    """Add each request's limits[i] most related items, and write the SUMS of all its candidates.

    words, floats: Two views of the lists. places: int64[r * last * 2], the rows of the two lists of a request's
        latest items, newest first, or -1. weights: float32[r * last], the weights of those items.
    out: float32[r * most * SUMS], zeros. out_causes: int32[r * most], which of the items gave the largest share.
    Scratch, for the most entries m of a request's lists: cells (zeros) and ranks, a hash set for m items; met,
        causes and scores, m elements; sums, m * SUMS.
    """
    requests, entries = counts.shape[0], (width - LIST_HEAD) // ENTRY
    size, most = keys.shape[0] // requests, items.shape[0] // requests
    last = weights.shape[0] // requests
    for r in range(requests):
        n, recent, lasting = np.int64(0), _ONE, np.float32(0.25)
        for k in range(last):
            for side in range(2):
                row = load(places, 2 * (r * last + k) + side) * width
                if row < 0:
                    continue
                # Two imaginary events keep a list of one event from claiming certainty.
                total = load(floats, row + LIST_TOTAL) + np.float32(2) * load(
                    floats, row + LIST_UNIT
                )
                scale, newest = load(weights, r * last + k) / total, _ONE if k == 0 else _ZERO
                own = row + LIST_HEAD
                for j in range(np.int64(load(words, row + LIST_USED))):
                    item = np.int64(load(words, own + 2 * entries + j)) << 32
                    item |= np.int64(load(words, own + entries + j))
                    cell = _find_cell(cells, 0, cells.shape[0], item)
                    if load(cells, cell) == 0:
                        store(cells, cell, item + 1)
                        store(ranks, cell, np.int32(n))
                        store(met, n, cell)
                        for column in range(SUMS):
                            store(sums, n * SUMS + column, _ZERO)
                        n += 1
                    rank = np.int64(load(ranks, cell))
                    at, share = rank * SUMS + _EACH_SIDE * side, load(floats, own + j) * scale
                    store(sums, at, load(sums, at) + share * newest)
                    store(sums, at + 1, load(sums, at + 1) + share * recent)
                    store(sums, at + 2, load(sums, at + 2) + share * lasting)
                    store(sums, at + 3, load(sums, at + 3) + (share if k == 1 else _ZERO))
                    store(sums, at + 4, load(sums, at + 4) + np.float32(math.sqrt(share * recent)))
                    at = rank * SUMS
                    store(sums, at + VOTES, load(sums, at + VOTES) + _ONE)
                    if share * lasting > load(sums, at + LARGEST):
                        store(sums, at + LARGEST, share * lasting)
                        store(causes, rank, np.int32(k))
            recent, lasting = recent * _RECENT, lasting * _LASTING
        # Excluded items and earlier candidates do not count toward the limit.
        new, left = np.int64(0), min(load(limits, r), most - load(counts, r))
        for i in range(n):
            if load(keys, _find_cell(keys, r * size, size, load(cells, load(met, i)) - 1)) == 0:
                store(scores, new, _relatedness(sums, i * SUMS))
                new += 1
        least = _kth_largest(scores, new, left - 1) if 0 < left < new else _ZERO
        ties = left
        for i in range(new):
            ties -= load(scores, i) > least
        for i in range(n):
            item = load(cells, load(met, i)) - 1
            store(cells, load(met, i), np.int64(0))
            at, score = (
                np.int64(_find_cell(keys, r * size, size, item)),
                _relatedness(sums, i * SUMS),
            )
            if load(keys, at) == 0:
                if left <= 0 or score < least or (score == least and ties <= 0):
                    continue
                ties -= score == least
                store(keys, at, item + 1)
                store(numbers, at, np.int32(load(counts, r)))
                store(items, r * most + load(counts, r), item)
                store(counts, r, load(counts, r) + 1)
            if load(numbers, at) >= 0:
                number = r * most + load(numbers, at)
                store(out_causes, number, load(causes, i))
                for column in range(SUMS):
                    store(out, number * SUMS + column, load(sums, i * SUMS + column))
