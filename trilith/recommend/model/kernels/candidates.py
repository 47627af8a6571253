"""Kernels that collect the candidates of r requests. Arrays are contiguous, and items are identities or -1 for none.

Each request has a hash set of `size` cells, a power of 2. A cell of `keys` holds an identity plus 1, and its
cell of `numbers` the candidate's number, or -1 if the item is excluded. An empty cell has the key 0.

`keys`, `numbers`, `items` and `counts` are the arrays of a CandidatePool. A request has room for `most` candidates in
`items`, and a candidate's number is its column there.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I32, I64, U32, Bool, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.intrinsics import load, store
from trilith.recommend.model.kernels.merges import (
    ENTRY,
    FIRST,
    LIST_HEAD,
    LIST_TOTAL,
    LIST_UNIT,
    LIST_USED,
)

# Each item in a user's history has two lists of neighbors: the items that came after it, and those before it.
# A neighbor's share is its fraction of a list's weight, times the weight of the history item.
# A neighbor has five sums of shares for the "after" lists, and then five for the "before" lists.
# Sum 0 is its share in the list of the newest item.
_RECENT_SUM = 1  # all lists, discounted by _RECENT
_LASTING_SUM = 2  # all lists, discounted by _LASTING
_SECOND_NEWEST = 3  # only the list of the second newest item
_ROOT_SUM = 4  # the square roots of the recent shares, which favor items that many lists agree on
_EACH_SIDE = 5
# Then come the neighbor's number of lists and its largest discounted share. SUMS is the number of columns.
VOTES, LARGEST, SUMS = 10, 11, 12
# The discounts for each step back in a history.
_RECENT, _LASTING = np.float32(0.7), np.float32(0.97)
_ZERO, _ONE = np.float32(0), np.float32(1)

_GOLDEN = 0x9E3779B97F4A7C15  # 2^64 / golden ratio, for Fibonacci hashing


@inlined
def find_cell(keys: I64, begin: Int, size: Int, item: Int) -> Int:
    """Return the index of an item's cell in a hash set, or of the empty cell where it belongs."""
    at = np.int64(np.uint64(item) * np.uint64(_GOLDEN) >> np.uint64(40)) & (size - 1)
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
    cell = find_cell(keys, r * size, size, item)
    count = load(counts, r)
    if load(keys, cell) == 0 and count < items.shape[1]:
        store(keys, cell, item + 1)
        store(numbers, cell, count)
        store(items, r * items.shape[1] + count, item)
        store(counts, r, count + 1)
    return np.int64(load(numbers, cell) if load(keys, cell) else -1)


@with_signature(matrices="items offered found")
@kernel
def add_candidates(
    keys: I64, numbers: I32, items: I64, counts: I64, offered: I64, limit: Int, found: I64
) -> None:
    """Add the first `limit` offered items of each request that are not excluded. A limit of -1 excludes all.

    items: int64[r, most], the candidates, of which each request has counts[i].
    offered: int64[r or 1, k].
    found: int64[r, k]. It receives each offered item's number among the request's candidates, or -1.
    """
    size = len(keys) // len(counts)
    k = offered.shape[1]
    for r in range(len(counts)):
        remaining = limit
        first = r % len(offered) * k  # 0 if all requests share one row
        for i in range(k):
            item = load(offered, first + i)
            number: Int = -1
            if item >= 0 and remaining > 0:
                number = add_candidate(keys, numbers, items, counts, size, r, item)
                remaining -= int(number >= 0)
            elif item >= 0 and remaining < 0:
                # Mark the item as excluded.
                cell = find_cell(keys, r * size, size, item)
                store(keys, cell, item + 1)
                store(numbers, cell, -1)
            store(found, r * k + i, number)


@with_signature(matrices="items places rows out")
@kernel
def list_eligible(
    items: I64, places: I64, rows: F64, is_barred: Bool, out: I64, offsets: I64, events: F64
) -> Int:
    """List the pool's items that are not barred and have a row places[cell] of @items. Return their count.

    places, is_barred: One element for each cell of the pool, which is an index into the flattened `items`.
    out: int64[4, items.size]. It receives the items, requests, cells and places of Candidates.
    offsets: Receives the end of each request's items.
    events: Receives the last count in each item's row.
    """
    n = 0
    most = items.shape[1]
    width = rows.shape[1]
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

    values: Each candidate's distinct indices into `left`, or -1.
    left: How many more items may have each value.
    """
    count = 0
    width = values.shape[1]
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
    """Return the value at index k of values[:count] in descending order, by quickselect. Reorders them."""
    low, high = np.int64(0), count - 1
    while low < high:
        pivot = load(values, (low + high) // 2)
        i = low
        j = high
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
    """Return a neighbor's score: its recent and lasting sums, of which the "before" side counts half."""
    after = load(sums, at + _RECENT_SUM) + load(sums, at + _LASTING_SUM)
    before_at = at + _EACH_SIDE
    return np.float32(
        after
        + np.float32(0.5)
        * (load(sums, before_at + _RECENT_SUM) + load(sums, before_at + _LASTING_SUM))
    )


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

    words, floats: Two views of the lists.
    places: int64[r * h], for the h latest items of each request, newest first. The item with place p has its "after"
        list in row 2 p, and its "before" list in row 2 p + 1. The place -1 has no lists.
    weights: float32[r * h], the weights of those items.
    out: float32[r * most * SUMS], zeros.
    out_causes: int32[r * most], which of the items gave the largest share.

    The other arrays are scratch for one request, whose lists have at most m entries in all. Its neighbors are
    numbered in order of appearance.

    cells: A hash set for m items, zeros.
    ranks: The number of the neighbor in each cell.
    met: The cell of each neighbor, m elements.
    sums, causes: Each neighbor's values for `out` and `out_causes`, m * SUMS and m elements.
    scores: The relatedness of the neighbors that are new to the pool, m elements.
    """
    requests = counts.shape[0]
    capacity = (width - LIST_HEAD) // ENTRY
    size = keys.shape[0] // requests
    most = items.shape[0] // requests
    history_length = weights.shape[0] // requests

    for r in range(requests):
        neighbors = np.int64(0)
        recent_discount = _ONE
        # write_neighbor_inputs() multiplies the largest share by 4, which undoes this initial factor.
        lasting_discount = np.float32(0.25)

        # A hash set that is no larger than this request needs stays in the CPU's cache.
        list_entries = np.int64(0)
        used_cells = len(cells)
        for list_index in range(2 * history_length):
            place = load(places, r * history_length + list_index // 2)
            row_at = (2 * place + list_index % 2) * width
            list_entries += np.int64(load(words, row_at + LIST_USED)) if row_at >= 0 else 0
        while used_cells > 4 * list_entries + 4:
            used_cells //= 2

        # Sum each neighbor's shares over the "after" (side 0) and "before" lists of the k-th newest item.
        for k in range(history_length):
            for side in range(2):
                row_at = (2 * load(places, r * history_length + k) + side) * width
                if row_at < 0:
                    continue
                # Two imaginary events keep a list of one event from claiming certainty.
                prior = np.float32(2) * load(floats, row_at + LIST_UNIT)
                total = load(floats, row_at + LIST_TOTAL) + prior
                scale = load(weights, r * history_length + k) / total
                newest = _ONE if k == 0 else _ZERO

                # A list holds `capacity` weights, then the low words of the identities, and then their high words.
                weights_at = row_at + LIST_HEAD
                for j in range(np.int64(load(words, row_at + LIST_USED))):
                    item = np.int64(load(words, weights_at + 2 * capacity + j)) << 32
                    item |= np.int64(load(words, weights_at + capacity + j))
                    cell = find_cell(cells, 0, used_cells, item)
                    if load(cells, cell) == 0:
                        store(cells, cell, item + 1)
                        store(ranks, cell, np.int32(neighbors))
                        store(met, neighbors, cell)
                        for column in range(SUMS):
                            store(sums, neighbors * SUMS + column, _ZERO)
                        neighbors += 1

                    neighbor = np.int64(load(ranks, cell))
                    share = load(floats, weights_at + j) * scale
                    recent = share * recent_discount
                    lasting = share * lasting_discount
                    second_newest = share if k == 1 else _ZERO
                    root = np.float32(math.sqrt(recent))

                    # Add to the five sums of this side.
                    at = neighbor * SUMS + _EACH_SIDE * side
                    store(sums, at, load(sums, at) + share * newest)
                    store(sums, at + _RECENT_SUM, load(sums, at + _RECENT_SUM) + recent)
                    store(sums, at + _LASTING_SUM, load(sums, at + _LASTING_SUM) + lasting)
                    store(
                        sums, at + _SECOND_NEWEST, load(sums, at + _SECOND_NEWEST) + second_newest
                    )
                    store(sums, at + _ROOT_SUM, load(sums, at + _ROOT_SUM) + root)

                    # Update the two columns that both sides share.
                    at = neighbor * SUMS
                    store(sums, at + VOTES, load(sums, at + VOTES) + _ONE)
                    if lasting > load(sums, at + LARGEST):
                        store(sums, at + LARGEST, lasting)
                        store(causes, neighbor, np.int32(k))
            recent_discount = recent_discount * _RECENT
            lasting_discount = lasting_discount * _LASTING

        # Find the lowest score that is accepted, and how many items with exactly that score still fit.
        # Excluded items and earlier candidates do not count toward the limit.
        new_items = np.int64(0)
        wanted = min(load(limits, r), most - load(counts, r))
        for i in range(neighbors):
            item = load(cells, load(met, i)) - 1
            is_new = load(keys, find_cell(keys, r * size, size, item)) == 0
            if is_new:
                store(scores, new_items, _relatedness(sums, i * SUMS))
                new_items += 1
        threshold = _kth_largest(scores, new_items, wanted - 1) if 0 < wanted < new_items else _ZERO
        ties_wanted = wanted
        for i in range(new_items):
            ties_wanted -= load(scores, i) > threshold

        # Add the accepted items, copy the sums of all candidates, and clear `cells` for the next request.
        for i in range(neighbors):
            item = load(cells, load(met, i)) - 1
            store(cells, load(met, i), np.int64(0))
            pool_cell = np.int64(find_cell(keys, r * size, size, item))
            score = _relatedness(sums, i * SUMS)
            if load(keys, pool_cell) == 0:
                if wanted <= 0 or score < threshold or (score == threshold and ties_wanted <= 0):
                    continue
                ties_wanted -= score == threshold
                store(keys, pool_cell, item + 1)
                store(numbers, pool_cell, np.int32(load(counts, r)))
                store(items, r * most + load(counts, r), item)
                store(counts, r, load(counts, r) + 1)

            if load(numbers, pool_cell) >= 0:
                number = r * most + load(numbers, pool_cell)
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
    """Gather the results of add_neighbor_candidates() for n candidates, with the evidence of the newest item's list.

    sums, causes: The `out` and `out_causes` of that kernel. lists, places: Its `floats` and `places`, as matrices.
    cells, requests: Each candidate's index in the flattened pool, and its request.
    out: float32[SUMS, n]. The evidence, which is the total weight of that "after" list, replaces row LARGEST.
    strengths, ages: Receive 4 times the largest share, and the position in the history of the item that gave it.
    """
    n = len(cells)
    for i in range(n):
        at = load(cells, i) * SUMS
        row = 2 * places[load(requests, i), 0]
        for column in range(LARGEST):
            store(out, column * n + i, load(sums, at + column))
        evidence = lists[row, LIST_TOTAL] / max(lists[row, LIST_UNIT], _ONE) if row >= 0 else _ZERO
        store(out, LARGEST * n + i, evidence)
        store(strengths, i, 4 * load(sums, at + LARGEST))
        store(ages, i, load(causes, load(cells, i)))
