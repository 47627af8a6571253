"""Kernels that find or create the embedding rows for per-example training, one chunk of examples at a time.

Lookup and training are separate loops, so that each fits in the CPU's registers. This is safe because row
creation does not depend on training results. See benchmarks.train, lr_vs_vw.

offsets: int64[n + 1], the start of each example's feature IDs.
is_new: uint8[n], 0 for an example that is no new occurrence of its IDs (ps.messages.ExamplePush). Empty means all 1.
rows: int64[row_scratch_length(...)]. The row of fids[i] (or -1) is rows[i - offsets[chunk's first example]].
recent: uint64[RECENT], a direct-mapped cache that lasts between calls. An entry has a hash tag in its upper 32 bits and
    a row number in its lower 32. It counts only if its row has the right key, so the cache is never invalidated and
    cannot change a result (docs/design/tables.md#row-cache).
mixed: uint64[RING + len(rows)], scratch for ps.kernels.lookup and for the IDs that the cache lacks.
found: int64[FOUND], scratch for ps.kernels.lookup.
salt: Seeds the admission draws. Each example uses it plus its own number.
removed: Receives the IDs of the rows that expire (ps.kernels.expire).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, out_of_line
from trilith.ps.kernels.expire import find_or_expire_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import CLOCK_S, find_row, grow_index
from trilith.ps.kernels.intrinsics import load, lowest_bit, prefetch_line, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import GROUP, RING, STAGES, advance, prefetch_tail, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.push import create_row_if_admitted
from trilith.ps.kernels.rows import is_live, mark_row_dirty

# The number of fids per chunk, chosen so that their rows are still in the L2 cache when they are updated.
RUN = 2_048
# The cache takes 256 KiB, so that it stays in the L2 cache together with the rows that it points to.
_RECENT_BITS = 15
RECENT = 1 << _RECENT_BITS
_RECENT_SHIFT = np.uint64(64 - _RECENT_BITS)
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_NONE, _ONE, _ROW_MASK = np.uint64(0), np.uint64(1), np.uint64(0xFFFFFFFF)
_MASK_BITS = 64


def row_scratch_length(longest: int, longest_slates: int = 0) -> int:
    """Return the length of the scratch array for the row numbers and lookup misses of a chunk of examples.

    longest, longest_slates: The most feature IDs in one example, and in one group of overlapping slates.
    """
    return 2 * (max(RUN, longest) + longest_slates)


@inlined
def example_occurrences(is_new: U8, example: Int) -> Int:
    """Return 1 if an example is a new occurrence of its IDs, and otherwise 0."""
    return np.int64(load(is_new, example)) if is_new.shape[0] else np.int64(1)


@inlined
def _cache_slot_and_tag(fid: np.uint64) -> tuple[Int, np.uint64]:
    """Return a feature ID's position in the cache, and its tag in the upper half of a word."""
    bits = fid * _GOLDEN
    return np.int64(bits >> _RECENT_SHIFT), (bits << np.uint64(_RECENT_BITS)) & ~_ROW_MASK


@inlined
def _probe_row_cache(
    t: TableArrays,
    stride: Int,
    fids: U64,
    recent: U64,
    rows: I64,
    miss_indices: I64,
    miss_fids: U64,
) -> Int:
    """Write each feature ID's likely row to `rows`. List the IDs without one, and return their number.

    A miss gets row 0 for now. miss_indices, miss_fids: Receive the index in `fids` and the ID of each miss.
    """
    n_misses = np.int64(0)
    for begin in range(0, fids.shape[0], _MASK_BITS):
        # Collect the misses in a register, so that no address depends on an earlier comparison.
        misses = np.int64(0)
        for i in range(begin, min(fids.shape[0], begin + _MASK_BITS)):
            slot, tag = _cache_slot_and_tag(load(fids, i))

            # If the tags are equal, they cancel and leave only the row number.
            entry = load(recent, slot) ^ tag
            is_miss = entry > _ROW_MASK
            row = np.int64(0) if is_miss else np.int64(entry)
            store(rows, i, row)
            prefetch_line(t.words, row * stride)
            prefetch_tail(t, stride, stride, row)
            misses |= np.int64(is_miss) << (i - begin)

        while misses:
            i = begin + lowest_bit(misses)
            misses &= misses - 1
            store(miss_indices, n_misses, i)
            store(miss_fids, n_misses, load(fids, i))
            n_misses += 1
    return n_misses


@out_of_line
def _look_up_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
) -> Int:
    """Write each ID's row to `rows`, or -1 if it is missing or expired, and return the number of -1s.

    The second half of `rows` is scratch.
    """
    uncached_indices = rows[rows.shape[0] // 2 :]
    key_stride = layout.stride // 2
    n_uncached = _probe_row_cache(
        t, layout.stride, fids, recent, rows, uncached_indices, mixed[RING:]
    )

    # Search the index for the IDs that the cache lacks, and cache their rows.
    uncached_fids = mixed[RING : RING + n_uncached]
    groups = (n_uncached + GROUP - 1) // GROUP
    prefetched_words = layout.stride  # the whole row
    # Each call of advance() moves all groups in the pipeline on by one stage. It writes only `found` and mixed[:RING], so
    # `uncached_fids` stays intact.
    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, prefetched_words, uncached_fids, group, groups, mixed, found)
        # The group that is ready now. While the pipeline fills, `begin` is negative and the loop is empty.
        begin = (group - STAGES + 1) * GROUP
        for k in range(max(begin, 0), min(n_uncached, begin + GROUP)):
            row = verified_row(t, key_stride, uncached_fids, k, mixed, found)
            store(rows, load(uncached_indices, k), row)
            if row >= 0:
                slot, tag = _cache_slot_and_tag(load(uncached_fids, k))
                store(recent, slot, tag | np.uint64(row))

    # A cache entry may be stale. Search again if its row has another key, is unused or has expired.
    missing = np.int64(0)
    clock_s = load(t.counters, CLOCK_S)
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        row = load(rows, i)
        # The key of an unused row is 0, -1 or a row number, so an ID from -1 to 2^32 - 1 can match it by chance.
        may_equal_unused_key = fid + _ONE <= _ROW_MASK + _ONE  # adding 1 wraps -1 to 0
        if row >= 0 and (
            load(t.keys, row * key_stride) != fid
            # is_live() detects a freed row, but not one that was never used, whose key is 0.
            or (may_equal_unused_key and (fid == _NONE or not is_live(t, layout, row)))
            or is_row_expired(t, layout, policies, row, fid, clock_s)
        ):
            row = find_row(t, key_stride, fid, mix64(fid))
            if row >= 0 and is_row_expired(t, layout, policies, row, fid, clock_s):
                row = np.int64(-1)
            store(rows, i, row)
            store(recent, _cache_slot_and_tag(fid)[0], _NONE)
        missing += row < 0
    return missing


@out_of_line
def prepare_chunk_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    is_new: U8,
    ends: I64,
    first: Int,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    creates_rows: bool,
    removed: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
) -> Int:
    """Find the rows for the next chunk of examples, and create the missing ones if `creates_rows`. Return its end.

    The chunk starts at example `first`. Unless `ends` is empty, a chunk that includes example i extends at least to
    ends[i], which keeps slates whole (ps.table.slate_steps).
    """
    # Take at least one example, and then as many as fit into RUN IDs.
    begin = load(offsets, first)
    chunk_end = first + 1
    while chunk_end + 1 < offsets.shape[0] and load(offsets, chunk_end + 1) - begin <= RUN:
        chunk_end += 1
    if ends.shape[0]:
        chunk_end = load(ends, chunk_end - 1)

    chunk_fids = fids[begin : load(offsets, chunk_end)]
    missing = _look_up_rows(t, layout, policies, chunk_fids, recent, mixed, found, rows)
    if missing and creates_rows:
        _create_missing_rows(
            t,
            layout,
            policies,
            fids,
            offsets[first : chunk_end + 1],
            is_new[first:chunk_end],
            now_s,
            salt + np.uint64(first),
            epoch,
            removed,
            rows,
        )
        # This is only for speed: it keeps a small index sparse. Each insertion makes the room that it needs itself
        # (ps.kernels.index.insert_entry).
        grow_index(t, layout.stride // 2, missing)
    return chunk_end


@out_of_line
def _create_missing_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    is_new: U8,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    removed: U64,
    rows: I64,
) -> None:
    """Create the rows that consecutive examples lack, in their order.

    offsets: The bounds of these examples in `fids`. is_new, salt: They start at the first of these examples.
    rows: The rows of their IDs, starting at index 0. Afterward, -1 means that an ID was not admitted.
    """
    begin = load(offsets, 0)
    example = np.int64(0)
    for i in range(load(offsets, offsets.shape[0] - 1) - begin):
        if load(rows, i) >= 0:
            continue
        while load(offsets, example + 1) <= begin + i:  # find the example that has this ID
            example += 1

        # An earlier example may have created the row since the lookup.
        fid = load(fids, begin + i)
        bits = mix64(fid)
        row = find_or_expire_row(t, layout, policies, fid, bits, removed)
        if row < 0:
            count = example_occurrences(is_new, example)
            example_salt = salt + np.uint64(example)
            row = create_row_if_admitted(t, layout, policies, fid, bits, count, now_s, example_salt)
            if row >= 0:
                # Mark the new row dirty so that replicas get it even if it is never updated.
                mark_row_dirty(t, layout, row, epoch)
        store(rows, i, row)
