"""Kernels that find and describe candidates by their attributes.

`values` and `offsets` hold the distinct values of m items. Those of attribute a of item i begin at offsets[a * m + i].

A user's *taste* for a value is the weight of the history items that have it. In shapes, r counts the requests and h the
items of a history, newest first. A cell of a hash set holds its value plus 1, or 0 if it is empty.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I32, I64, U32, Bool, Int
from trilith.base.jit.decorators import inlined, kernel, out_of_line, with_signature
from trilith.ps.kernels.intrinsics import load, store
from trilith.recommend.model.kernels.candidates import add_candidate, find_cell

# The columns of `tastes`, which has a row for each attribute value in a user's history. The first three are the
# value's weights in three spans: the last item (0), recent items and all items. The fourth is its newest position.
RECENT, ALL, _PLACE, TASTES = 1, 2, 3, 4
# The multipliers of the hash that _hash_pair() shares with tables.hash_id_pairs().
MULTIPLIERS = np.array([0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB], np.uint64)

_SPANS = 3
# A stored value is two words, which hold its low and its high 24 bits.
_HALF_BITS = 24


@inlined
def _hash_pair(first: Int, second: Int) -> Int:
    """Compute tables.hash_id_pairs() for one pair."""
    mixed = np.uint64(first) * MULTIPLIERS[0]
    mixed = (mixed ^ mixed >> np.uint64(29)) * MULTIPLIERS[1] + np.uint64(second) * MULTIPLIERS[2]
    return np.int64((mixed ^ mixed >> np.uint64(32)) * MULTIPLIERS[0] >> np.uint64(16))


@with_signature(matrices="singles lists")
@kernel
def decode_values(
    singles: U32, lists: U32, has_many: Bool, missing: Int, values: I64, offsets: I64
) -> None:
    """Write sorted values, given m rows of @attributes or of @lists for each attribute.

    A row of `singles` is [nonzero if set | value]. A row of `lists` has its length in word 1, and then its values.
    has_many: Whether each attribute is a list.
    """
    single_at = list_at = end = np.int64(0)
    m = (len(offsets) - 1) // len(has_many)
    for row in range(len(offsets) - 1):
        begin = end
        if has_many[row // m]:
            words = lists
            first = list_at + 2
            count = np.int64(load(lists, list_at + 1))
            list_at += lists.shape[1]
        else:
            words = singles
            first = single_at + 1
            count = np.int64(load(singles, single_at) > 0)
            single_at += singles.shape[1]

        # Sort by insertion, and drop missing and repeated values.
        for word_at in range(first, first + 2 * count, 2):
            low_half = np.int64(load(words, word_at))
            high_half = np.int64(load(words, word_at + 1))
            value = high_half << _HALF_BITS | low_half
            at = end
            while at > begin and load(values, at - 1) > value:
                at -= 1
            if value != missing and (at == begin or load(values, at - 1) != value):
                for later in range(end, at, -1):
                    store(values, later, load(values, later - 1))
                store(values, at, value)
                end += 1
        store(offsets, row + 1, end)


@with_signature(matrices="out")
@kernel
def write_padded(values: I64, offsets: I64, places: I64, out: F64) -> None:
    """Copy the values that begin at offsets[places[i]] to the start of out[i]."""
    for i in range(len(places)):
        begin = load(offsets, load(places, i))
        for j in range(begin, load(offsets, load(places, i) + 1)):
            store(out, i * out.shape[1] + j - begin, load(values, j))


@out_of_line
def _sum_tastes(
    values: I64,
    offsets: I64,
    history: I64,
    weights: F32,
    cells: I64,
    tastes: F64,
    r: Int,
    first: Int,
) -> None:
    """Fill the hash table with request r's tastes for the attribute whose offsets begin at `first`.

    Each history item adds its weight, divided by the root of its number of values, to each of its values.
    `cells` is a hash set of the values (see find_cell()), and `tastes` has TASTES columns for each cell.
    """
    for cell in range(len(cells)):
        store(cells, cell, 0)

    for age in range(history.shape[1]):
        entry = r * history.shape[1] + age
        place = load(history, entry)
        if place < 0:
            break

        begin, end = load(offsets, first + place), load(offsets, first + place + 1)
        for j in range(begin, end):
            value_cell = find_cell(cells, 0, len(cells), load(values, j))
            is_new = load(cells, value_cell) == 0  # an empty cell has stale tastes
            for span in range(_SPANS):
                before = 0.0 if is_new else load(tastes, TASTES * value_cell + span)
                added = load(weights, span * history.size + entry) / math.sqrt(end - begin)
                store(tastes, TASTES * value_cell + span, before + added)
            if is_new:
                store(cells, value_cell, load(values, j) + 1)
                store(tastes, TASTES * value_cell + _PLACE, age)


@with_signature(matrices="history", cubes="weights liked")
@kernel
def write_liked_lists(
    values: I64,
    offsets: I64,
    history: I64,
    weights: F32,
    cells: I64,
    tastes: F64,
    salts: I64,
    liked: F32,
    lists: I64,
) -> None:
    """Find the v values of each attribute that weigh most in each request's recent items.

    history: int64[r, h], indices of items, padded with -1.
    weights: float32[3, r, h].
    cells, tastes: Scratch.
    salts: Each attribute's salt. A value's two lists, of new and of popular items, hash it with salt and salt + 1.
    liked: float32[r, attributes, v]. It receives the weights, and `lists` each value's two list identities, or -1.
    """
    requests, attributes, most = liked.shape
    for row in range(requests * attributes):
        a = row % attributes
        first = a * (len(offsets) - 1) // attributes
        _sum_tastes(values, offsets, history, weights, cells, tastes, row // attributes, first)

        # Repeatedly take the heaviest value out of the hash set. Ties go to the smaller value.
        for out_at in range(row * most, (row + 1) * most):
            best_cell = np.int64(0)
            best_weight = np.float32(-1)
            for cell in range(len(cells)):
                if load(cells, cell):
                    weight = np.float32(load(tastes, TASTES * cell + RECENT))
                    if weight > best_weight or (
                        weight == best_weight and load(cells, cell) < load(cells, best_cell)
                    ):
                        best_cell = np.int64(cell)
                        best_weight = weight

            # If the hash set has run empty, the weight stays -1 and there are no lists.
            for side in range(2):
                identity = _hash_pair(load(salts, a) + side, load(cells, best_cell) - 1)
                store(lists, 2 * out_at + side, identity if best_weight >= 0 else -1)
            store(liked, out_at, best_weight)
            store(cells, best_cell, 0)


@with_signature(matrices="history out means", cubes="weights")
@kernel
def write_overlaps(
    values: I64,
    offsets: I64,
    history: I64,
    weights: F32,
    cells: I64,
    tastes: F64,
    candidate_values: I64,
    candidate_offsets: I64,
    places: I64,
    bounds: I64,
    out: F32,
    means: F32,
    ages: I64,
) -> None:
    """Compare n candidates, which are the items places[i], with the histories of write_liked_lists().

    bounds: Where each request's candidates begin.
    out: float32[3 * attributes, n].
    means: float32[3, n], zeros.
    ages: Receives the first place in the history with which each candidate shares a value, or else the last place.

    An overlap is the sum of the tastes for a candidate's values, divided by the root of their number. `out` gets
    one for each attribute and span, and `means` their averages over the attributes.
    """
    attributes = len(out) // _SPANS
    n = len(places)
    for i in range(n):
        store(ages, i, history.shape[1] - 1)

    for row in range(len(history) * attributes):
        r = row // attributes
        a = row % attributes
        first = a * (len(offsets) - 1) // attributes
        _sum_tastes(values, offsets, history, weights, cells, tastes, r, first)

        candidates_first = a * (len(candidate_offsets) - 1) // attributes
        for i in range(load(bounds, r), load(bounds, r + 1)):
            begin = load(candidate_offsets, candidates_first + load(places, i))
            end = load(candidate_offsets, candidates_first + load(places, i) + 1)
            last = recent = lasting = np.float64(0)
            for j in range(begin, end):
                cell = find_cell(cells, 0, len(cells), load(candidate_values, j))
                if load(cells, cell):
                    last += np.float32(load(tastes, TASTES * cell))
                    recent += np.float32(load(tastes, TASTES * cell + RECENT))
                    lasting += np.float32(load(tastes, TASTES * cell + ALL))
                    age = np.int64(load(tastes, TASTES * cell + _PLACE))
                    store(ages, i, min(load(ages, i), age))

            for span, total in enumerate((last, recent, lasting)):
                overlap = np.float32(total / math.sqrt(end - begin) if end - begin > 1 else total)
                store(out, (_SPANS * a + span) * n + i, overlap)
                store(means, span * n + i, load(means, span * n + i) + overlap)

    for i in range(means.size):
        store(means, i, load(means, i) / np.float32(attributes))


@with_signature(matrices="rows ranked")
@kernel
def sort_lists(rows: F64, scores: F64, ranked: I64) -> None:
    """Write the identities plus 1 in rows of @best to `ranked` (zeros), best first. `scores` is scratch for a row."""
    # `first` numbers the first entry of a row. Entry e has its identity at rows[2 * e], and its score after it.
    for first in range(0, ranked.size, len(scores)):
        used = 0
        while used < len(scores) and load(rows, 2 * (first + used)) > 0:
            store(scores, used, load(rows, 2 * (first + used) + 1))
            used += 1

        for i in range(used):
            # Counting the better items is vectorized, and has no branch to mispredict.
            at = first
            for j in range(used):
                at += load(scores, j) > load(scores, i)

            # Tied items take the following free positions.
            while load(ranked, at):
                at += 1
            store(ranked, at, np.int64(load(rows, 2 * (first + i))))


@inlined
def _play_match(tree: I32, votes: F64, node: Int) -> None:
    """Set a node of a tournament to its child with more votes, or else to the earlier one."""
    left = load(tree, 2 * node)
    right = load(tree, 2 * node + 1)
    earlier = min(left, right)
    later = max(left, right)
    store(tree, node, later if load(votes, later) > load(votes, earlier) else earlier)


@with_signature(matrices="items ranked", cubes="liked")
@kernel
def add_voted_candidates(
    keys: I64,
    numbers: I32,
    items: I64,
    counts: I64,
    ranked: I64,
    places: I64,
    liked: F32,
    by_rank: F64,
    limit: Int,
    cells: I64,
    tree: I32,
    offered: I64,
    votes: F64,
) -> None:
    """Add the `limit` items with the most votes from the liked values' first lists, and then from their second ones.

    keys, numbers, items, counts: The arrays of the CandidatePool.
    ranked: The lists, as sort_lists() writes them.
    places: The two rows of `ranked` for each weight in `liked`, or -1. A vote is that weight times `by_rank`.
    The last four arrays are scratch, with a hash set's size for the entries of one request's first lists.
    """
    values_per_request = liked.size // len(counts)
    cells_per_request = len(keys) // len(counts)
    for request_side in range(2 * len(counts)):
        # Each request has two passes: one for the first lists, and one for the second.
        r = request_side // 2
        side = request_side % 2
        n = 0
        for cell in range(len(cells)):
            store(cells, cell, 0)

        # Sum the votes of the n distinct items in the lists. Until the tournament is built, `tree` maps an item's
        # cell to its index in `offered` and `votes`.
        for value in range(r * values_per_request, (r + 1) * values_per_request):
            first = load(places, 2 * value + side) * len(by_rank)
            for rank in range(len(by_rank) if first >= 0 else 0):
                item = load(ranked, first + rank) - 1
                if item < 0:
                    break
                item_cell = find_cell(cells, 0, len(cells), item)
                if load(cells, item_cell) == 0:
                    store(cells, item_cell, item + 1)
                    store(tree, item_cell, n)
                    store(offered, n, item)
                    store(votes, n, 0.0)
                    n += 1
                vote = load(liked, value) * load(by_rank, rank)
                index = load(tree, item_cell)
                store(votes, index, load(votes, index) + vote)

        # Build a tournament tree. Its leaves are tree[n:2 n], and tree[1] is the winner.
        for i in range(n):
            store(tree, n + i, i)
        for node in range(n - 1, 0, -1):
            _play_match(tree, votes, node)

        # Take the winner, withdraw it with a vote of -1, and replay the matches on its path.
        remaining = limit
        while n and remaining and load(votes, load(tree, 1)) >= 0:
            best = load(tree, 1)
            winner = load(offered, best)
            if add_candidate(keys, numbers, items, counts, cells_per_request, r, winner) >= 0:
                remaining -= 1
            store(votes, best, -1.0)
            node = n + best
            while node > 1:
                node //= 2
                _play_match(tree, votes, node)


@with_signature(matrices="contexts out")
@kernel
def write_groups(
    items: I64,
    values: I64,
    offsets: I64,
    places: I64,
    salts: I64,
    contexts: I64,
    requests: I64,
    bounds: I64,
    prefix: Int,
    out: I64,
    ends: I64,
) -> Int:
    """Write the first three arrays of feed_sources.Groups to `out`, as far as they fit, and return their length.

    Pair i has items[i], the values of item places[i], and contexts[requests[i]]. salts: 0, and each attribute's.
    bounds: The columns of each context feature, after a column -1 for no context. Lists are padded with 0.

    A group combines a context feature (or none) with an attribute (or, if a is 0, the item itself). It has a member
    for each pair, value and context ID. The rows of `out` are the member's key, its pair, and its parent, which is
    the member with the same pair and value but no context. ends: Receives the end of each group's members.
    prefix: The bits that are set in every key.

    With one attribute and one context feature, the groups are (item), (value), (item, context) and (value, context).
    """
    m = (len(offsets) - 1) // max(len(salts) - 1, 1)
    capacity = out.shape[1]
    count = parent = 0

    for group in range(len(ends)):
        a = group % len(salts)
        first_column = load(bounds, group // len(salts))
        end_column = load(bounds, group // len(salts) + 1)

        # Each context feature visits the parents in the same order, from the first one.
        parent = parent if a else 0
        for i in range(len(items)):
            # ids[begin:end] is the item itself, or its values of attribute a - 1.
            ids = items
            begin = i
            end = i + 1
            if a:
                row = (a - 1) * m + load(places, i)
                ids = values
                begin = load(offsets, row)
                end = load(offsets, row + 1)

            for j in range(begin, end):
                for column in range(first_column, end_column):
                    at = load(requests, i) * contexts.shape[1] + column
                    context = load(contexts, at) if column >= 0 else 0
                    is_list_padding = context == 0 and end_column > first_column + 1
                    if is_list_padding:
                        break

                    # Group 0 has neither context nor attribute, so its key is the item's identity.
                    if count < capacity:
                        key = _hash_pair(context ^ load(salts, a), load(ids, j))
                        store(out, count, (key if group else load(ids, j)) | prefix)
                        store(out, capacity + count, i)
                        store(out, 2 * capacity + count, parent)
                    count += 1
                parent += 1
        store(ends, group, count)
    return count
