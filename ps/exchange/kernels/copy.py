"""Copy the rows of one array to or from the frames of all shards, which share one buffer.

Row i belongs to the shard owners[i]. Shard s has its rows in their order, from the byte offset cursors[s] on. The copying
kernels advance each cursor past the rows and their padding to 8 bytes, which they clear if they write the frames. They pass
over the array only once, because a pass for each shard would read most of its cache lines each time.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U16, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import copy_words, load, store
from trilith.ps.kernels.routing import bucket_of_fid


@kernel
def find_owners(fids: U64, shard_map: U16, owners: U16, counts: I64) -> None:
    """Write each feature ID's shard to `owners`, and add the number of each shard's IDs to `counts`."""
    for i in range(len(fids)):
        owner = load(shard_map, bucket_of_fid(load(fids, i)))
        store(owners, i, owner)
        store(counts, np.int64(owner), load(counts, np.int64(owner)) + 1)


@kernel
def copy_word_rows(
    frames: F32, cursors: I64, rows: F32, width: Int, owners: U16, to_frames: bool
) -> None:
    """Copy rows of `width` 32-bit words. Their bits stay the same, whatever their real type is."""
    for row in range(len(owners)):
        owner = np.int64(load(owners, row))
        cursor = load(cursors, owner)
        store(cursors, owner, cursor + 4 * width)
        if to_frames:
            copy_words(frames, cursor >> 2, rows, row * width, width)
        else:
            copy_words(rows, row * width, frames, cursor >> 2, width)

    for shard in range(len(cursors)):
        if cursors[shard] & 7:
            if to_frames:
                store(frames, cursors[shard] >> 2, np.float32(0))
            cursors[shard] += 4


@kernel
def copy_byte_rows(frames: U8, cursors: I64, rows: U8, owners: U16, to_frames: bool) -> None:
    """Copy rows of one byte."""
    for row in range(len(owners)):
        owner = np.int64(load(owners, row))
        cursor = load(cursors, owner)
        store(cursors, owner, cursor + 1)
        if to_frames:
            store(frames, cursor, load(rows, row))
        else:
            store(rows, row, load(frames, cursor))

    for shard in range(len(cursors)):
        while cursors[shard] & 7:
            if to_frames:
                store(frames, cursors[shard], np.uint8(0))
            cursors[shard] += 1
