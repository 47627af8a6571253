"""Kernels that carry row numbers from a lookup to its update, so that each key is searched only once.

A row hint is the row that held a key at its lookup, or -1. Rows can be freed or reused before the update, so
the update verifies each hint. All keys of a table share the policy of slot 0.

`t` has the table's arrays. A row takes `stride` 32-bit words, and starts with its key. `t.words` views the rows as
floats, `t.meta` as uint32 and `t.keys` as uint64, so a row's key is t.keys[row * (stride // 2)].

The index is a cuckoo hash table (ps.kernels.index). A key is in one of two buckets, called lines, or rarely in a list
called the stash. A line has PLACES pairs of a 16-bit tag of the key's hash (`mixed`) and a row. Tags can collide, so a
match must be confirmed by the row's key.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I32, I64, U32, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.admit import has_admission_policy
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import (
    ANY_PLACE,
    CLOCK_S,
    LOW_MASK,
    N_LINES,
    NEXT_ROW,
    PLACES,
    STASHED,
    TAGS_PER_LINE,
    find_row,
    first_line_hash,
    hash_tag,
    home_line,
    row_at,
    second_line_hash,
)
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import (
    add_16_floats,
    load,
    lowest_bit,
    match_tags,
    prefetch_line,
    store,
)
from trilith.ps.kernels.layout import ReadArrays, RowLayout
from trilith.ps.kernels.optimize import HYPER_WIDTH
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired, policy_index
from trilith.ps.kernels.rows import copy_floats
from trilith.ps.kernels.sums import add_scaled

_SLOT_ZERO = np.uint64(0)
# In a mask of matching places, this is the bit after the last place.
_NO_PLACE = 1 << PLACES
# The 32-bit words in a cache line.
_WORDS_PER_LINE = 16
# The prefetch distance, in keys.
_AHEAD = 48


@inlined
def _prefetch_row(t: ReadArrays, stride: Int, reach: Int, row: Int) -> None:
    """Prefetch the first `reach` words of a row. For up to 20 words, only the cache lines at both ends are fetched."""
    at = row * stride
    prefetch_line(t.words, at)
    prefetch_line(t.words, at + reach - 1)
    if reach > _WORDS_PER_LINE + 4:
        for word in range(_WORDS_PER_LINE, reach - 1, _WORDS_PER_LINE):
            prefetch_line(t.words, at + word)


@inlined
def _add_to_row(
    target: F32, target_at: Int, scale: np.float32, source: F32, source_at: Int, n: Int
) -> None:
    """Add like add_scaled(), but start no loop for the first 16 floats."""
    done = 0
    if n >= _WORDS_PER_LINE:
        add_16_floats(target, target_at, scale, source, source_at)
        done = _WORDS_PER_LINE
    if n > done:
        add_scaled(target, target_at + done, scale, source, source_at + done, n - done)


@inlined
def _match_tag(t: ReadArrays, line: Int, mixed: np.uint64) -> Int:
    """Return the first row of an index bucket that has the tag of this hash, or -1, without branching."""
    mask = match_tags(t.tags, line * TAGS_PER_LINE, hash_tag(mixed)) & ANY_PLACE
    # Without a match, this reads the bucket's 4 unused bytes, which are always 0, and subtracts 1.
    row: Int = row_at(t, line, lowest_bit(mask | _NO_PLACE)) - (mask == 0)
    return row


@inlined
def _find_row_hints(t: ReadArrays, keys: U64, hints: I64, mixed: U64, pending: I64) -> None:
    """Write the first row whose tag matches each key to `hints`, or -1 if neither of its buckets has one."""
    n = keys.shape[0]
    low = load(t.counters, LOW_MASK)
    lines = load(t.counters, N_LINES)

    # `next_lines` has the bucket to search for each key. It shares the memory of `hints`, which is safe because a search
    # reads its key's bucket before it writes that key's hint. A prefetch reads only keys that are not searched yet.
    next_lines = hints
    for i in range(n):
        bits = mix64(load(keys, i))
        store(mixed, i, bits)
        store(next_lines, i, home_line(first_line_hash(bits), low, lines))

    # Search the first buckets, and list the misses in `pending` without branching: every index is written, but only a
    # miss advances the count.
    n_pending = 0
    for i in range(n):
        prefetch_line(t.tags, load(next_lines, min(i + _AHEAD, n - 1)) * TAGS_PER_LINE)
        row = _match_tag(t, load(next_lines, i), load(mixed, i))
        store(hints, i, row)
        store(pending, n_pending, np.int64(i))
        n_pending += bool(row < 0)

    # Search the second buckets of the misses.
    for at in range(n_pending):
        i = load(pending, at)
        store(next_lines, i, home_line(second_line_hash(load(mixed, i)), low, lines))
    for at in range(n_pending):
        ahead = load(pending, min(at + _AHEAD, n_pending - 1))
        prefetch_line(t.tags, load(next_lines, ahead) * TAGS_PER_LINE)
        i = load(pending, at)
        store(hints, i, _match_tag(t, load(next_lines, i), load(mixed, i)))


@kernel
def read_rows(
    t: ReadArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    keys: U64,
    out: F32,
    hints: I64,
    mixed: U64,
    pending: I64,
) -> None:
    """Write each key's weights to `out` (float32[n * width]) as ps.kernels.pull does, and its row to `hints`.

    A key without an unexpired row gets the hint -1. mixed, pending: Scratch for n values each.
    """
    n = keys.shape[0]
    width = layout.width
    stride = layout.stride
    clock_s = load(t.counters, CLOCK_S)
    _find_row_hints(t, keys, hints, mixed, pending)

    # Copy the rows whose hints are right, and list the other keys in `pending`.
    n_pending = 0
    for i in range(n):
        ahead = max(load(hints, min(i + _AHEAD, n - 1)), 0)
        _prefetch_row(t, stride, layout.weights_at + width, ahead)
        row = load(hints, i)
        if (
            row >= 0
            and load(t.keys, row * (stride // 2)) == load(keys, i)
            and not is_row_expired(t, layout, policies, row, _SLOT_ZERO, clock_s)
        ):
            copy_floats(out, i * width, t.words, row * stride + layout.weights_at, width)
        else:
            store(pending, n_pending, np.int64(i))
            n_pending += 1

    for at in range(n_pending):
        i = load(pending, at)
        row = load(hints, i)
        # The tag may have matched another key, or the key may be in the stash.
        if row >= 0 or load(t.counters, STASHED) > 0:
            row = find_row(t, stride // 2, load(keys, i), load(mixed, i))
        if row >= 0 and not is_row_expired(t, layout, policies, row, _SLOT_ZERO, clock_s):
            copy_floats(out, i * width, t.words, row * stride + layout.weights_at, width)
            store(hints, i, row)
            continue

        # The key has no row.
        store(hints, i, np.int64(-1))
        if has_admission_policy(_SLOT_ZERO, policies.admit_slot_policy):
            for column in range(width):
                store(out, i * width + column, np.float32(0))
        else:
            kind = policies.init_kind
            zeros = policies.leading_zeros
            scale = policies.init_scale
            init_weights(kind, out, i * width, width, zeros, scale, policies.seed, load(keys, i))


@kernel
def sum_by_key(
    keys: U64,
    hints: I64,
    grads: F32,
    width: Int,
    begin: Int,
    buckets: I32,
    out_keys: U64,
    out_hints: I64,
    out_grads: F32,
    out_counts: U32,
) -> Int:
    """Sum the gradients of equal keys in order of first occurrence, and return the number of unique keys.

    begin: The number of unique keys that earlier calls have written to the outputs.
    buckets: A hash table, zeroed before the first call. Its size is a power of two above the number of all keys.
    out_hints: Needs begin + len(keys) elements even if keys repeat, because it is also scratch.
    """
    n = keys.shape[0]
    mask = buckets.shape[0] - 1
    # out_hints[begin + i] holds the bucket of key i until the loop below reads it. That loop writes a hint only at
    # `unique`, which is at most begin + i because each key adds at most 1 to it. So it overwrites no unread bucket.
    for i in range(n):
        store(out_hints, begin + i, np.int64(mix64(load(keys, i))) & mask)

    # Gradients are copied in runs. The last `waiting` unique keys have not been copied yet. They are the keys just
    # before i, so their gradients are adjacent both in `grads` and in `out_grads`.
    unique = begin
    waiting = 0
    for i in range(n):
        # Probe linearly. A bucket holds a key's output position plus 1, or 0 if it is empty.
        key = load(keys, i)
        bucket = load(out_hints, begin + i)
        place = np.int64(load(buckets, bucket)) - 1
        while place >= 0 and load(out_keys, place) != key:
            bucket = (bucket + 1) & mask
            place = np.int64(load(buckets, bucket)) - 1

        # A repeated key ends the run, because its first gradient must be in place before the addition.
        if place >= 0:
            if waiting:
                run_floats = waiting * width
                copy_floats(
                    out_grads,
                    unique * width - run_floats,
                    grads,
                    i * width - run_floats,
                    run_floats,
                )
                waiting = 0
            _add_to_row(out_grads, place * width, np.float32(1), grads, i * width, width)
            store(out_counts, place, np.uint32(load(out_counts, place) + 1))
            continue

        store(out_keys, unique, key)
        store(out_hints, unique, load(hints, i))
        store(out_counts, unique, np.uint32(1))
        unique += 1
        waiting += 1
        store(buckets, bucket, np.int32(unique))

    run_floats = waiting * width
    copy_floats(out_grads, unique * width - run_floats, grads, n * width - run_floats, run_floats)
    return unique


@kernel
def apply_sgd_to_rows(
    t: ReadArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    keys: U64,
    hints: I64,
    grads: F32,
    epoch: np.uint32,
    skipped: I64,
) -> Int:
    """Apply an SGD step to each key whose hint is its unexpired row. Return the number of other keys.

    A row that has not changed in this sync epoch is skipped too, because this does not mark rows as dirty.
    skipped: int64[n], receives the indices of the other keys.
    """
    n = keys.shape[0]
    width = layout.width
    stride = layout.stride
    clock_s = load(t.counters, CLOCK_S)
    used = load(t.counters, NEXT_ROW)
    # A policy's first hyperparameter is its learning rate.
    scale = -load(policies.hyper, policy_index(policies, _SLOT_ZERO) * HYPER_WIDTH)

    n_skipped = 0
    for i in range(n):
        _prefetch_row(t, stride, stride, max(load(hints, min(i + _AHEAD, n - 1)), 0))
        row = load(hints, i)
        at = row * stride
        if (
            0 <= row < used
            and load(t.keys, row * (stride // 2)) == load(keys, i)
            and load(t.meta, at + layout.epoch_at) == epoch  # never true of a free row
            and not is_row_expired(t, layout, policies, row, _SLOT_ZERO, clock_s)
        ):
            seen_s = np.int64(load(t.meta, at + layout.last_seen_at))
            store(t.meta, at + layout.last_seen_at, np.uint32(max(seen_s, clock_s)))
            _add_to_row(t.words, at + layout.weights_at, scale, grads, i * width, width)
        else:
            store(skipped, n_skipped, np.int64(i))
            n_skipped += 1
    return n_skipped
