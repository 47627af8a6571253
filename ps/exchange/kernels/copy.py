"""Copy the rows of one array to or from the frames of all shards, which share one buffer.

Shard s owns the rows order[starts[s]:starts[s + 1]], and has them in that order at the byte offset cursors[s]. Both
kernels advance each cursor past the rows and their padding to 8 bytes, which they clear if they write the frames.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import copy_words, load, store


@kernel
def copy_word_rows(
    frames: F32, cursors: I64, rows: F32, width: Int, order: I64, starts: I64, to_frames: bool
) -> None:
    """Copy rows of `width` 32-bit words. Their bits stay the same, whatever their real type is."""
    for shard in range(len(cursors)):
        at = cursors[shard] >> 2
        for place in range(starts[shard], starts[shard + 1]):
            row_at = load(order, place) * width
            if to_frames:
                copy_words(frames, at, rows, row_at, width)
            else:
                copy_words(rows, row_at, frames, at, width)
            at += width

        if at & 1:
            if to_frames:
                store(frames, at, np.float32(0))
            at += 1
        cursors[shard] = at << 2


@kernel
def copy_byte_rows(
    frames: U8, cursors: I64, rows: U8, order: I64, starts: I64, to_frames: bool
) -> None:
    """Copy rows of one byte."""
    for shard in range(len(cursors)):
        at = cursors[shard]
        for place in range(starts[shard], starts[shard + 1]):
            if to_frames:
                store(frames, at, load(rows, load(order, place)))
            else:
                store(rows, load(order, place), load(frames, at))
            at += 1

        while at & 7:
            if to_frames:
                store(frames, at, np.uint8(0))
            at += 1
        cursors[shard] = at
