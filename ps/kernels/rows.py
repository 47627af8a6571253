"""Single-row operations: allocate, free, mark as dirty and copy out.

A changed row has its bit set in `t.touched`, and stores the current `epoch` stamp, so that marking it again costs only
one comparison. The current stamp is never 0 or FREE_EPOCH, and advances whenever a snapshot of the changed rows starts.

That snapshot is copied to the t.out_* arrays gradually (ps.kernels.cut), so a row that it still waits for must be copied
before it changes. For each 64 rows, `t.cut` has a bit per row in the snapshot (FROZEN), a bit per row that is not copied
yet (WAITING), and the output position of the first FROZEN row (PLACE).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined, out_of_line
from trilith.ps.kernels.index import FREE_HEAD, NEXT_ROW, PENDING, insert_entry, remove_entry
from trilith.ps.kernels.intrinsics import copy_words, count_bits, load, store
from trilith.ps.kernels.layout import (
    CUT_WIDTH,
    FREE_EPOCH,
    FROZEN,
    PLACE,
    WAITING,
    RowLayout,
    TableArrays,
)

_BITS = 6  # log2 of the bits in a word of the touched map
_BIT_MASK = 63
_NONE = np.uint64(0)
_ONE = np.uint64(1)


@inlined
def copy_floats(
    target: np.ndarray, target_at: Int, source: np.ndarray, source_at: Int, n: Int
) -> None:
    """Copy n floats from source[source_at:] to target[target_at:]."""
    copy_words(target, target_at, source, source_at, n)


@inlined
def copy_row_to_output(t: TableArrays, layout: RowLayout, row: Int, place: Int) -> None:
    """Copy a row to position `place` of the t.out_* arrays."""
    base = row * layout.stride
    width = layout.width
    state_width = layout.state_width
    store(t.out_fids, place, load(t.keys, row * (layout.stride // 2)))
    store(t.out_seen_s, place, load(t.meta, base + layout.last_seen_at))
    copy_floats(t.out_weights, place * width, t.words, base + layout.weights_at, width)
    copy_floats(t.out_state, place * state_width, t.words, base + layout.state_at, state_width)


@inlined
def snapshot_position(t: TableArrays, row: Int) -> Int:
    """Return the index of a table row in the output arrays of the snapshot that is being copied."""
    at = (row >> _BITS) * CUT_WIDTH
    earlier_rows_mask = (_ONE << np.uint64(row & _BIT_MASK)) - _ONE
    place: Int = np.int64(load(t.cut, at + PLACE))
    return place + np.int64(count_bits(load(t.cut, at + FROZEN) & earlier_rows_mask))


@out_of_line
def _copy_if_pending(t: TableArrays, layout: RowLayout, row: Int) -> None:
    at = (row >> _BITS) * CUT_WIDTH + WAITING
    bit = _ONE << np.uint64(row & _BIT_MASK)
    waiting = load(t.cut, at)
    if waiting & bit != _NONE:
        copy_row_to_output(t, layout, row, snapshot_position(t, row))
        store(t.cut, at, waiting ^ bit)
        t.counters[PENDING] -= 1


@inlined
def copy_row_before_write(t: TableArrays, layout: RowLayout, row: Int) -> None:
    """Copy a row to the pending snapshot if needed (copy-on-write). Call before changing or freeing the row."""
    if load(t.counters, PENDING) > 0:
        _copy_if_pending(t, layout, row)


@inlined
def is_live(t: TableArrays, layout: RowLayout, row: Int) -> bool:
    """Return whether a table row is in use by a feature ID, as opposed to having been freed."""
    return bool(load(t.meta, row * layout.stride + layout.epoch_at) != FREE_EPOCH)


@inlined
def mark_row_dirty(t: TableArrays, layout: RowLayout, row: Int, epoch: np.uint32) -> None:
    """Mark a row as changed since the last model version. Call this before changing the row."""
    at = row * layout.stride + layout.epoch_at
    if load(t.meta, at) != epoch:
        copy_row_before_write(t, layout, row)
        store(t.meta, at, epoch)
        word = row >> _BITS
        bit = np.uint64(1) << np.uint64(row & _BIT_MASK)
        store(t.touched, word, load(t.touched, word) | bit)


@inlined
def seen_time_s(now_s: Int, occurrences: Int) -> Int:
    """Return the time to pass to mark_seen(). Without a new occurrence it is 0, which keeps the row's own time."""
    return now_s if occurrences else np.int64(0)


@inlined
def mark_seen(t: TableArrays, layout: RowLayout, row: Int, now_s: Int, epoch: np.uint32) -> None:
    """Mark a row as dirty and update its last-seen time before training it."""
    mark_row_dirty(t, layout, row, epoch)
    at = row * layout.stride + layout.last_seen_at
    store(t.meta, at, np.uint32(max(np.int64(load(t.meta, at)), now_s)))


@inlined
def allocate_row(t: TableArrays, layout: RowLayout, fid: np.uint64, mixed: np.uint64) -> Int:
    """Allocate and index a row for a new feature ID, reusing a freed row if there is one.

    The caller must write the weights, state and last_seen_s. The row is not yet marked as dirty.
    """
    row: Int = t.counters[FREE_HEAD]
    key_stride = layout.stride // 2
    if row >= 0:
        t.counters[FREE_HEAD] = np.int64(load(t.keys, row * key_stride))
    else:
        row = t.counters[NEXT_ROW]
        t.counters[NEXT_ROW] = row + 1

    store(t.keys, row * key_stride, fid)
    # Any epoch but the current one, so that mark_row_dirty() sees a change.
    store(t.meta, row * layout.stride + layout.epoch_at, np.uint32(0))
    store(t.meta, row * layout.stride + layout.last_seen_at, np.uint32(0))
    insert_entry(t, key_stride, mixed, row)
    return row


@inlined
def free_row(t: TableArrays, layout: RowLayout, fid: np.uint64, mixed: np.uint64) -> Int:
    """Free a feature ID's row for reuse, and return the row number, or -1 if it has no row."""
    key_stride = layout.stride // 2
    row = remove_entry(t, key_stride, fid, mixed)
    if row >= 0:
        copy_row_before_write(t, layout, row)

        # Prepend the row to the free list, which is linked through the key fields.
        store(t.keys, row * key_stride, np.uint64(t.counters[FREE_HEAD]))
        t.counters[FREE_HEAD] = row
        store(t.meta, row * layout.stride + layout.epoch_at, FREE_EPOCH)

        # Clear its dirty bit.
        word = row >> _BITS
        bit = np.uint64(1) << np.uint64(row & _BIT_MASK)
        store(t.touched, word, load(t.touched, word) & ~bit)
    return row
