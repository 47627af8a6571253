"""Copy-on-write kernels that take a snapshot of a table's changed rows without pausing training.

freeze_changed_rows() moves the dirty bits to the snapshot (`t.cut`). The rows are then copied out incrementally. A row
that is about to change or be freed is copied first, so the output always holds the values at the time of the
snapshot. Output positions are assigned up front in row order, so the copy order does not matter.

`t.cut` has CUT_WIDTH adjacent words per 64 rows: FROZEN (a bit per row in the snapshot), WAITING (a bit per
row not yet copied) and PLACE (the output position of the first of these rows). t.counters[PENDING] is the number of
WAITING bits that are set, and none is set for the rows before 64 * t.counters[CUT_AT].
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.index import CUT_AT, NEXT_ROW, PENDING
from trilith.ps.kernels.intrinsics import count_bits, load, lowest_bit, prefetch_line, store
from trilith.ps.kernels.layout import CUT_WIDTH, FROZEN, PLACE, WAITING, RowLayout, TableArrays
from trilith.ps.kernels.lookup import prefetch_tail
from trilith.ps.kernels.rows import copy_row_to_output, snapshot_position

_WORD_BITS = 64
_NONE = np.uint64(0)
_ONE = np.uint64(1)
# The prefetch distance, in rows.
_AHEAD = 16


@kernel
def freeze_changed_rows(t: TableArrays) -> None:
    """Start a copy-on-write snapshot of the table's changed rows, and clear their dirty bits.

    The t.out_* arrays must have space for those rows, and the previous snapshot must be completely copied.
    """
    place = np.int64(0)
    for word in range((t.counters[NEXT_ROW] + _WORD_BITS - 1) // _WORD_BITS):
        marks = load(t.touched, word)
        if marks != _NONE:
            store(t.touched, word, _NONE)
            at = word * CUT_WIDTH
            store(t.cut, at + FROZEN, marks)
            store(t.cut, at + WAITING, marks)
            store(t.cut, at + PLACE, np.uint64(place))
            place += count_bits(marks)
    t.counters[PENDING] = place
    t.counters[CUT_AT] = 0


@kernel
def gather_snapshot_rows(t: TableArrays, layout: RowLayout, budget_rows: Int) -> None:
    """Copy up to `budget_rows` more rows of the pending snapshot to the t.out_* arrays, in row order."""
    n_words = (t.counters[NEXT_ROW] + _WORD_BITS - 1) // _WORD_BITS
    word = t.counters[CUT_AT]
    waiting = load(t.cut, word * CUT_WIDTH + WAITING)
    ahead_word = word
    ahead_waiting = waiting
    n_rows = min(budget_rows, t.counters[PENDING])

    # Two cursors walk over the WAITING bits. The first prefetches rows, and the second copies them _AHEAD rows
    # later. `x &= x - 1` clears the lowest set bit.
    for i in range(-_AHEAD, n_rows):
        while ahead_waiting == _NONE and ahead_word + 1 < n_words:
            ahead_word += 1
            ahead_waiting = load(t.cut, ahead_word * CUT_WIDTH + WAITING)
        if ahead_waiting != _NONE:
            row = ahead_word * _WORD_BITS + lowest_bit(np.int64(ahead_waiting))
            ahead_waiting &= ahead_waiting - _ONE
            prefetch_line(t.words, row * layout.stride)
            prefetch_tail(t, layout.stride, layout.stride, row)

        if i >= 0:
            while waiting == _NONE:  # this ends, because at least `n_rows` bits were set
                word += 1
                waiting = load(t.cut, word * CUT_WIDTH + WAITING)
            row = word * _WORD_BITS + lowest_bit(np.int64(waiting))
            waiting &= waiting - _ONE
            store(t.cut, word * CUT_WIDTH + WAITING, waiting)
            copy_row_to_output(t, layout, row, snapshot_position(t, row))

    t.counters[CUT_AT] = word
    t.counters[PENDING] -= n_rows


@kernel
def gather_marked(t: TableArrays, layout: RowLayout, marks: U64) -> None:
    """Copy the rows whose bits are set in `marks` to the preallocated t.out_* arrays, in row order."""
    place = np.int64(0)
    for word in range((t.counters[NEXT_ROW] + _WORD_BITS - 1) // _WORD_BITS):
        bits = load(marks, word)
        while bits != _NONE:
            copy_row_to_output(t, layout, word * _WORD_BITS + lowest_bit(np.int64(bits)), place)
            bits &= bits - _ONE
            place += 1
