"""Kernels that collect the candidates of r requests. Arrays are contiguous, and items are identities or -1 for none.

Each request has a hash set of `size` cells, a power of 2. A cell of `keys` holds an identity plus 1, and its
cell of `numbers` the candidate's number, or -1 if the item is excluded.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I32, I64, U32, Bool, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.recommender.kernels.merges import (
    ENTRY,
    FIRST,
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
def find_cell(keys: I64, begin: Int, size: Int, item: Int) -> Int:
    """Return the index of an item's cell in a hash set, or of the empty cell where it belongs."""
    at = np.int64(np.uint64(item) * np.uint64(0x9E3779B97F4A7C15) >> np.uint64(40)) & (size - 1)
    while load(keys, begin + at) != 0 and load(keys, begin + at) != item + 1:
        at = (at + 1) & (size - 1)
    return begin + at


@kernel
def number_distinct(ids: I64, cells: I64, numbers: I32, distinct: I64, places: I64) -> Int:
    """Write the results of candidates.distinct_ids(), and return their count. `cells` is an empty hash set."""
    count = 0
    for i in range(len(ids)):
        store(places, i, -1)
        item = load(ids, i)
        if item >= 0:
            at = find_cell(cells, 0, len(cells), item)
            if load(cells, at) == 0:
                store(cells, at, item + 1)
                store(numbers, at, count)
                store(distinct, count, item)
                count += 1
            store(places, i, load(numbers, at))
    return count


@inlined
def add_candidate(
    keys: I64, numbers: I32, items: I64, counts: I64, size: Int, r: Int, item: Int
) -> Int:
    """Add an item to request r, and return its number, or -1 if it is excluded or the pool is full."""
    at, count = find_cell(keys, r * size, size, item), load(counts, r)
    if load(keys, at) == 0 and count < items.shape[1]:
        store(keys, at, item + 1)
        store(numbers, at, count)
        store(items, r * items.shape[1] + count, item)
        store(counts, r, count + 1)
    return np.int64(load(numbers, at) if load(keys, at) else -1)


@with_signature(matrices="items offered found")
@kernel
def add_candidates(
    keys: I64, numbers: I32, items: I64, counts: I64, offered: I64, limit: Int, found: I64
) -> None:
    """Add the first `limit` offered items of each request that are not excluded. A limit of -1 excludes all.

    items: int64[r, most], the candidates, of which each request has counts[i]. offered: int64[r or 1, k].
    found: int64[r, k]. It receives each offered item's number among the request's candidates, or -1.
    """
    size, k = len(keys) // len(counts), offered.shape[1]
    for r in range(len(counts)):
        left, first = limit, r % len(offered) * k
        for i in range(k):
            item = load(offered, first + i)
            number: Int = -1
            if item >= 0 and left > 0:
                number = add_candidate(keys, numbers, items, counts, size, r, item)
                left -= int(number >= 0)
            elif item >= 0 and left < 0:
                at = find_cell(keys, r * size, size, item)
                store(keys, at, item + 1)
                store(numbers, at, -1)
            store(found, r * k + i, number)


@with_signature(matrices="items places rows out")
@kernel
def list_eligible(
    items: I64, places: I64, rows: F64, is_barred: Bool, out: I64, offsets: I64, events: F64
) -> Int:
    """List the pool's items that are not barred and have a row places[cell] of @items. Return their count.

    out: int64[4, items.size]. It receives the items, requests, cells and places of Candidates.
    """
    n, most, width = 0, items.shape[1], rows.shape[1]
    for r in range(len(items)):
        for cell in range(r * most, (r + 1) * most):
            place = load(places, cell)
            if place >= 0 and load(rows, place * width + FIRST) > 0 and not is_barred[cell]:
                for row, value in enumerate((load(items, cell), r, cell, place)):
                    store(out, row * items.size + n, value)
                store(events, n, load(rows, (place + 1) * width - 1))
                n += 1
        store(offsets, r + 1, n)
    return n


@with_signature(matrices="values")
@kernel
def keep_within_caps(values: I64, left: I64, order: I64) -> Int:
    """Move the candidates that fit to the front of `order`, and return their count.

    values: Each candidate's distinct indices into `left`, or -1. left: How many more items may have each value.
    """
    count, width = 0, values.shape[1]
    for candidate in order:
        fits = True
        for at in range(candidate * width, (candidate + 1) * width):
            fits &= load(values, at) < 0 or load(left, load(values, at)) > 0
        if fits:
            for at in range(candidate * width, (candidate + 1) * width):
                value = load(values, at)
                if value >= 0:
                    store(left, value, load(left, value) - 1)
            store(order, count, candidate)
            count += 1
    return count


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

    words, floats: Two views of the lists. places: int64[r * last], the pairs of rows with the lists of a request's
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
        # A hash set that is no larger than this request needs stays in the CPU's cache.
        needed, used_cells = np.int64(0), len(cells)
        for k in range(2 * last):
            row = (2 * load(places, r * last + k // 2) + k % 2) * width
            needed += np.int64(load(words, row + LIST_USED)) if row >= 0 else 0
        while used_cells > 4 * needed + 4:
            used_cells //= 2
        for k in range(last):
            for side in range(2):
                row = (2 * load(places, r * last + k) + side) * width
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
                    cell = find_cell(cells, 0, used_cells, item)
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
            if load(keys, find_cell(keys, r * size, size, load(cells, load(met, i)) - 1)) == 0:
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
                np.int64(find_cell(keys, r * size, size, item)),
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


@with_signature(matrices="sums lists places out")
@kernel
def write_neighbor_inputs(
    sums: F32,
    causes: I32,
    lists: F32,
    places: I64,
    cells: I64,
    requests: I64,
    out: F32,
    strengths: F32,
    ages: I64,
) -> None:
    """Gather the results of add_neighbor_candidates() for n candidates, with the evidence of the newest item's list."""
    n = len(cells)
    for i in range(n):
        at, row = load(cells, i) * SUMS, 2 * places[load(requests, i), 0]
        for column in range(LARGEST):
            store(out, column * n + i, load(sums, at + column))
        evidence = lists[row, LIST_TOTAL] / max(lists[row, LIST_UNIT], _ONE) if row >= 0 else _ZERO
        store(out, LARGEST * n + i, evidence)
        store(strengths, i, 4 * load(sums, at + LARGEST))
        store(ages, i, load(causes, load(cells, i)))
