"""Batched row lookup, pipelined over groups of feature IDs so that each stage's memory is prefetched.

Stage 1 hashes each ID and prefetches its first index bucket. Stage 2 searches that bucket and prefetches the
row, or the second bucket on a miss. Stage 3 searches the second bucket. In stage 4, the caller verifies the
row's key and uses the row.

Scratch for one call: mixed, uint64[RING]; found, int64[FOUND]. While fids[i] is in the pipeline, its hash is
mixed[i % RING], and its likely row, or -1, is found[i % RING].

A caller runs advance() for each group in range(groups + STAGES - 1). After each call, verified_row() gives
the rows of the group that entered the pipeline STAGES - 1 calls earlier.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U64, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import (
    ANY_PLACE,
    LOW_MASK,
    N_LINES,
    PLACES,
    ROWS_AT,
    STASHED,
    TAGS_PER_LINE,
    find_row,
    first_line_hash,
    hash_tag,
    home_line,
    second_line_hash,
)
from trilith.ps.kernels.intrinsics import (
    load,
    lowest_bit,
    match_tags,
    prefetch_line,
    store,
)
from trilith.ps.kernels.layout import HasRows

# Fids per pipeline group: enough cache misses in flight to fill the L2 queue.
GROUP = 32
# The scratch ring buffer holds the four groups in flight.
RING = 4 * GROUP
_WRAP = RING - 1
# Layout of `found`: a ring of row numbers, a ring of the tag offsets of the lines to probe, two lists of
# entries that wait for their secondary lines, and the lengths of these lists.
_LINES_AT = RING
_PENDING_AT = 2 * RING
_PENDING_COUNT = _PENDING_AT + 2 * GROUP
FOUND = _PENDING_COUNT + 2
_NO_PLACE = 1 << PLACES  # the bit after those of a line's positions
STAGES = 4
_WORDS_PER_LINE = 16


@inlined
def prefetch_tail(t: HasRows, stride: Int, reach: Int, row: Int) -> None:
    """Prefetch the cache lines that hold a row's first `reach` words, except for the first line."""
    if reach <= _WORDS_PER_LINE:
        return
    # Most rows end on their second line, and setting up a loop would take longer than this prefetch.
    prefetch_line(t.words, row * stride + _WORDS_PER_LINE)
    for word in range(2 * _WORDS_PER_LINE, reach, _WORDS_PER_LINE):
        prefetch_line(t.words, row * stride + word)
    # Rows are not cache-aligned, so the last word may be on one more line. (The last two share a line.)
    if (reach - 1) % _WORDS_PER_LINE > 1:
        prefetch_line(t.words, row * stride + reach - 1)


@inlined
def _hash_group(t: HasRows, fids: U64, begin: Int, end: Int, mixed: U64, found: I64) -> None:
    """Hash a group of feature IDs, and prefetch the first index bucket of each (lookup stage 1)."""
    at = begin & _WRAP
    low = load(t.counters, LOW_MASK)
    lines = load(t.counters, N_LINES)
    for k in range(end - begin):
        bits = mix64(load(fids, begin + k))
        store(mixed, at + k, bits)
        store(
            found, _LINES_AT + at + k, home_line(first_line_hash(bits), low, lines) * TAGS_PER_LINE
        )
    for k in range(at, at + end - begin):
        prefetch_line(t.tags, load(found, _LINES_AT + k))


@inlined
def _match_first_lines(
    t: HasRows, stride: Int, reach: Int, begin: Int, end: Int, mixed: U64, found: I64
) -> None:
    """Look for each feature ID in the first of its two hash buckets, avoiding unpredictable branches."""
    # Even and odd groups have separate lists of misses, because stage 3 runs one group behind.
    list_number = (begin // GROUP) & 1
    pending_at = _PENDING_AT + list_number * GROUP
    n_pending = np.int64(0)
    at = begin & _WRAP
    for k in range(at, at + end - begin):
        tags_at = load(found, _LINES_AT + k)
        mask = match_tags(t.tags, tags_at, hash_tag(load(mixed, k))) & ANY_PLACE
        hit = mask != 0
        # `tags_at // 2` is the line's offset in uint32. Without a match, this reads its 4 unused bytes, which are always 0.
        row = np.int64(load(t.rows, tags_at // 2 + ROWS_AT + lowest_bit(mask | _NO_PLACE)))
        prefetch_line(t.words, row * stride)
        prefetch_tail(t, stride, reach, row)
        store(found, k, row if hit else np.int64(-1))

        # Always write to the list, but lengthen it only for a miss.
        store(found, pending_at + n_pending, np.int64(k))
        n_pending += not hit
    store(found, _PENDING_COUNT + list_number, n_pending)

    # Prefetch the second bucket of each miss.
    low = load(t.counters, LOW_MASK)
    lines = load(t.counters, N_LINES)
    for listed in range(pending_at, pending_at + n_pending):
        k = load(found, listed)
        tags_at = home_line(second_line_hash(load(mixed, k)), low, lines) * TAGS_PER_LINE
        store(found, _LINES_AT + k, tags_at)
        prefetch_line(t.tags, tags_at)


@inlined
def _match_second_lines(
    t: HasRows, stride: Int, reach: Int, begin: Int, mixed: U64, found: I64
) -> None:
    """Look in the second hash bucket for the feature IDs that were not found in their first bucket."""
    list_number = (begin // GROUP) & 1
    pending_at = _PENDING_AT + list_number * GROUP
    for at in range(pending_at, pending_at + load(found, _PENDING_COUNT + list_number)):
        k = load(found, at)
        tags_at = load(found, _LINES_AT + k)
        mask = match_tags(t.tags, tags_at, hash_tag(load(mixed, k))) & ANY_PLACE
        if mask != 0:
            row = np.int64(load(t.rows, tags_at // 2 + ROWS_AT + lowest_bit(mask)))
            prefetch_line(t.words, row * stride)
            prefetch_tail(t, stride, reach, row)
            store(found, k, row)


@inlined
def advance(
    t: HasRows,
    stride: Int,
    reach: Int,
    fids: U64,
    group: Int,
    groups: Int,
    mixed: U64,
    found: I64,
) -> None:
    """Advance the pipelined lookup of feature IDs by one group. The rows of group `group - 3` are then ready.

    reach: The number of words to prefetch from the start of each row.
    """
    n = fids.shape[0]
    if group < groups:
        _hash_group(t, fids, group * GROUP, min(n, (group + 1) * GROUP), mixed, found)
    if 1 <= group <= groups:
        _match_first_lines(
            t, stride, reach, (group - 1) * GROUP, min(n, group * GROUP), mixed, found
        )
    if 2 <= group <= groups + 1:
        _match_second_lines(t, stride, reach, (group - 2) * GROUP, mixed, found)


@inlined
def prefetch_ahead(t: HasRows, stride: Int, fids: U64, i: Int, mixed: U64, found: I64) -> None:
    """Prefetch the rows of the IDs after fids[i], for a loop whose inserts outdate lookups."""
    if i % GROUP == 0:
        last = i // GROUP + STAGES - 1
        groups = (fids.shape[0] + GROUP - 1) // GROUP
        for group in range(last if i else 0, last + 1):
            advance(t, stride, stride, fids, group, groups, mixed, found)


@inlined
def verified_row(t: HasRows, key_stride: Int, fids: U64, i: Int, mixed: U64, found: I64) -> Int:
    """Return the row of fids[i], or -1. Search again if the batched lookup was inconclusive."""
    row: Int = load(found, i & _WRAP)
    # The tag matched another key, or the fid may be in the stash.
    needs_search = (
        load(t.keys, row * key_stride) != load(fids, i)
        if row >= 0
        else load(t.counters, STASHED) > 0
    )
    if needs_search:
        row = find_row(t, key_stride, load(fids, i), load(mixed, i & _WRAP))
    return row
