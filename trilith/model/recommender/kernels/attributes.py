"""Kernels that find and describe candidates by their attributes.

`values` and `offsets` hold the distinct values of m items. Those of attribute a of item i begin at offsets[a * m + i].
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I32, I64, U32, Bool, Int
from trilith.base.jit.decorators import inlined, kernel, out_of_line, with_signature
from trilith.model.recommender.kernels.candidates import add_candidate, find_cell
from trilith.ps.kernels.intrinsics import load, store

# A value's tastes are its weights in three spans of a history, and its first place in that history.
RECENT, ALL, _PLACE, TASTES = 1, 2, 3, 4
MULTIPLIERS = np.array([0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB], np.uint64)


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
    """Write sorted values, given m rows of @attributes or of @lists for each attribute."""
    single_at = list_at = end = np.int64(0)
    m = (len(offsets) - 1) // len(has_many)
    for row in range(len(offsets) - 1):
        begin = end
        if has_many[row // m]:
            words, first, count = lists, list_at + 2, np.int64(load(lists, list_at + 1))
            list_at += lists.shape[1]
        else:
            words, first, count = singles, single_at + 1, np.int64(load(singles, single_at) > 0)
            single_at += singles.shape[1]
        for low in range(first, first + 2 * count, 2):
            value, at = np.int64(load(words, low + 1)) << 24 | np.int64(load(words, low)), end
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
    """Fill the hash table with request r's tastes for the attribute whose offsets begin at `first`."""
    for cell in range(len(cells)):
        store(cells, cell, 0)
    for age in range(history.shape[1]):
        entry = r * history.shape[1] + age
        place = load(history, entry)
        if place < 0:
            break
        begin, end = load(offsets, first + place), load(offsets, first + place + 1)
        for j in range(begin, end):
            at = find_cell(cells, 0, len(cells), load(values, j))
            for span in range(_PLACE):
                before = load(tastes, TASTES * at + span) if load(cells, at) else 0.0
                added = load(weights, span * history.size + entry) / math.sqrt(end - begin)
                store(tastes, TASTES * at + span, before + added)
            if load(cells, at) == 0:
                store(cells, at, load(values, j) + 1)
                store(tastes, TASTES * at + _PLACE, age)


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

    history: int64[r, h], indices of items, padded with -1. weights: float32[3, r, h]. cells, tastes: Scratch.
    liked: float32[r, attributes, v]. It receives the weights, and `lists` each value's two list identities, or -1.
    """
    requests, attributes, most = liked.shape
    for row in range(requests * attributes):
        a = row % attributes
        first = a * (len(offsets) - 1) // attributes
        _sum_tastes(values, offsets, history, weights, cells, tastes, row // attributes, first)
        for to in range(row * most, (row + 1) * most):
            best, top = np.int64(0), np.float32(-1)
            for at in range(len(cells)):
                if load(cells, at):
                    weight = np.float32(load(tastes, TASTES * at + RECENT))
                    if weight > top or (weight == top and load(cells, at) < load(cells, best)):
                        best, top = np.int64(at), weight
            for side in range(2):
                identity = _hash_pair(load(salts, a) + side, load(cells, best) - 1)
                store(lists, 2 * to + side, identity if top >= 0 else -1)
            store(liked, to, top)
            store(cells, best, 0)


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

    bounds: Where each request's candidates begin. out: float32[3 * attributes, n]. means: float32[3, n], zeros.
    ages: Receives the first place in the history with which each candidate shares a value, or else the last place.
    """
    attributes, n = len(out) // _PLACE, len(places)
    for i in range(n):
        store(ages, i, history.shape[1] - 1)
    for row in range(len(history) * attributes):
        r, a = row // attributes, row % attributes
        first = a * (len(offsets) - 1) // attributes
        _sum_tastes(values, offsets, history, weights, cells, tastes, r, first)
        first = a * (len(candidate_offsets) - 1) // attributes
        for i in range(load(bounds, r), load(bounds, r + 1)):
            begin = load(candidate_offsets, first + load(places, i))
            end = load(candidate_offsets, first + load(places, i) + 1)
            last = recent = lasting = np.float64(0)
            for j in range(begin, end):
                at = find_cell(cells, 0, len(cells), load(candidate_values, j))
                if load(cells, at):
                    last += np.float32(load(tastes, TASTES * at))
                    recent += np.float32(load(tastes, TASTES * at + RECENT))
                    lasting += np.float32(load(tastes, TASTES * at + ALL))
                    store(ages, i, min(load(ages, i), np.int64(load(tastes, TASTES * at + _PLACE))))
            for span, total in enumerate((last, recent, lasting)):
                overlap = np.float32(total / math.sqrt(end - begin) if end - begin > 1 else total)
                store(out, (_PLACE * a + span) * n + i, overlap)
                store(means, span * n + i, load(means, span * n + i) + overlap)
    for i in range(means.size):
        store(means, i, load(means, i) / np.float32(attributes))


@with_signature(matrices="rows ranked")
@kernel
def sort_lists(rows: F64, scores: F64, ranked: I64) -> None:
    """Write the identities plus 1 in rows of @best to `ranked` (zeros), best first. `scores` is scratch for a row."""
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
            while load(ranked, at):
                at += 1
            store(ranked, at, np.int64(load(rows, 2 * (first + i))))


@inlined
def _play_match(tree: I32, votes: F64, node: Int) -> None:
    """Set a node of a tournament to its child with more votes, or else to the earlier one."""
    left, right = load(tree, 2 * node), load(tree, 2 * node + 1)
    earlier, later = min(left, right), max(left, right)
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

    places: The two rows of `ranked` for each weight in `liked`, or -1. A vote is that weight times `by_rank`.
    The last four arrays are scratch, with a hash set's size for the entries of one request's first lists.
    """
    lists, size = liked.size // len(counts), len(keys) // len(counts)
    for turn in range(2 * len(counts)):
        r, n = turn // 2, 0
        for cell in range(len(cells)):
            store(cells, cell, 0)
        for value in range(r * lists, (r + 1) * lists):
            first = load(places, 2 * value + turn % 2) * len(by_rank)
            for rank in range(len(by_rank) if first >= 0 else 0):
                item = load(ranked, first + rank) - 1
                if item < 0:
                    break
                at = find_cell(cells, 0, len(cells), item)
                if load(cells, at) == 0:
                    store(cells, at, item + 1)
                    store(tree, at, n)  # until the tournament, this is the hash set's payload
                    store(offered, n, item)
                    store(votes, n, 0.0)
                    n += 1
                vote = load(liked, value) * load(by_rank, rank)
                store(votes, load(tree, at), load(votes, load(tree, at)) + vote)
        for i in range(n):
            store(tree, n + i, i)
        for node in range(n - 1, 0, -1):
            _play_match(tree, votes, node)
        left = limit
        while n and left and load(votes, load(tree, 1)) >= 0:
            best = load(tree, 1)
            if add_candidate(keys, numbers, items, counts, size, r, load(offered, best)) >= 0:
                left -= 1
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
    """
    m, capacity = (len(offsets) - 1) // max(len(salts) - 1, 1), out.shape[1]
    count = parent = 0
    for group in range(len(ends)):
        a = group % len(salts)
        first, last = load(bounds, group // len(salts)), load(bounds, group // len(salts) + 1)
        parent = parent if a else 0
        for i in range(len(items)):
            ids, begin, end = items, i, i + 1
            if a:
                row = (a - 1) * m + load(places, i)
                ids, begin, end = values, load(offsets, row), load(offsets, row + 1)
            for j in range(begin, end):
                for column in range(first, last):
                    at = load(requests, i) * contexts.shape[1] + column
                    context = load(contexts, at) if column >= 0 else 0
                    if context == 0 and last > first + 1:
                        break
                    if count < capacity:
                        key = _hash_pair(context ^ load(salts, a), load(ids, j))
                        store(out, count, (key if group else load(ids, j)) | prefix)
                        store(out, capacity + count, i)
                        store(out, 2 * capacity + count, parent)
                    count += 1
                parent += 1
        store(ends, group, count)
    return count
