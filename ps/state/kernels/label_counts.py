"""The kernel that adds label counts to a table.

A row holds the number of examples, then each label's total weight and weight of positives.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.expire import find_or_expire_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import ADMITTED, CLOCK_S, grow_index
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import prefetch_ahead, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.push import create_row
from trilith.ps.kernels.rows import is_live, mark_seen

# A row is scaled down to this many examples of its first label's rarer class, so that its rate follows changes.
MOST_RARE = 1_024.0
# The limit for all its examples, at which float32 still counts them accurately.
MOST_EXAMPLES = 2.0**20

# The offsets of the first label's sums in a row.
_TOTAL = 1
_POSITIVES = 2


@kernel
def add_counts(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    epoch: np.uint32,
    fids: U64,
    updates: F32,
    now_s: Int,
    removed: U64,
    mixed: U64,
    found: I64,
) -> None:
    """Add `updates` (float32[n * width]) to the rows of `fids`, and scale down the rows that exceed a limit.

    This is LabelCounts.merge() in place. A missing row is created.

    removed: The table's list of removed IDs. It needs space for one more for each of `fids`, if rows expire.
    mixed, found: Scratch for the pipelined lookup (ps.kernels.lookup).
    """
    width = layout.width
    key_stride = layout.stride // 2  # in 64-bit keys, instead of 32-bit words
    admitted_before = t.counters[ADMITTED]
    for i in range(len(fids)):
        prefetch_ahead(t, layout.stride, fids, i, mixed, found)
        fid = load(fids, i)
        row = verified_row(t, key_stride, fids, i, mixed, found)
        # The row may have been created since that lookup began.
        if (
            row < 0
            or not is_live(t, layout, row)
            or is_row_expired(t, layout, policies, row, fid, t.counters[CLOCK_S])
        ):
            row = find_or_expire_row(t, layout, policies, fid, mix64(fid), removed)
        if row < 0:
            t.counters[ADMITTED] += 1
            row = create_row(t, layout, policies, fid, mix64(fid), now_s)

        mark_seen(t, layout, row, now_s, epoch)
        at = row * layout.stride + layout.weights_at
        for word in range(width):
            store(t.words, at + word, load(t.words, at + word) + load(updates, i * width + word))

        # Most rows are far below both limits, and need no division.
        if load(t.words, at) <= MOST_RARE:
            continue
        rate = t.words[at + _POSITIVES] / t.words[at + _TOTAL] if t.words[at + _TOTAL] > 0 else 0.0
        # This is the larger of two ratios to a limit: that of the rarer class's examples, and that of all examples.
        excess = t.words[at] * max(min(rate, 1 - rate) / MOST_RARE, 1 / MOST_EXAMPLES)
        if excess > 1:
            for word in range(width):
                t.words[at + word] /= excess

    grow_index(t, key_stride, t.counters[ADMITTED] - admitted_before)
