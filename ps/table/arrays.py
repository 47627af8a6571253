"""Allocate a table's memory and scratch space, and prepare arrays for its kernels.

A row has `layout.stride` 32-bit words, and starts with its feature ID (fid). `words`, `meta` and `keys` are float32,
uint32 and uint64 views of the same rows. `tags` and `rows` are two views of the hash index. `touched` marks the rows
that changed in this epoch, `cut` tracks those that a seal is copying, and the `out_` arrays receive the copies.
"""

from __future__ import annotations

import threading
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import ShapeError
from trilith.ps.block.block import TableDelta
from trilith.ps.kernels import index, lookup
from trilith.ps.kernels.layout import CUT_WIDTH, ReadArrays, RowLayout, TableArrays
from trilith.ps.pages import reserve_memory

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64
    from trilith.ps.recycling import RecycledMemory


_WORD_BYTES = 4
# NumPy would convert a scalar type to a dtype at every use.
UINT64 = np.dtype(np.uint64)
UINT32 = np.dtype(np.uint32)
UINT8 = np.dtype(np.uint8)
FLOAT32 = np.dtype(np.float32)


def reserve_arrays(stride: int, capacity_rows: int) -> TableArrays:
    """Reserve the rows (`stride` words each), index, counters and change bitmaps of an empty table."""
    rows_memory = reserve_memory(capacity_rows * stride * _WORD_BYTES)
    index_bytes, stash_at = index.index_bytes(capacity_rows)
    index_memory = reserve_memory(index_bytes)

    counters: I64 = np.zeros(index.COUNTERS, dtype=np.int64)
    counters[index.N_LINES] = index.FIRST_LINES
    counters[index.LOW_MASK] = index.FIRST_LINES - 1
    counters[index.STASH_AT] = stash_at
    # The list of free rows is empty.
    counters[index.FREE_HEAD] = -1

    # `touched` has one bit for each row, and `cut` has CUT_WIDTH 8-byte words for every 64 rows.
    touched_bytes = capacity_rows // 8 + 8
    cut_bytes = (capacity_rows // 64 + 1) * 8 * CUT_WIDTH
    return TableArrays(
        words=rows_memory.view(np.float32),
        meta=rows_memory.view(np.uint32),
        keys=rows_memory.view(np.uint64),
        tags=index_memory.view(np.uint16),
        rows=index_memory.view(np.uint32),
        counters=counters,
        touched=reserve_memory(touched_bytes, huge_pages=False).view(np.uint64),
        cut=reserve_memory(cut_bytes, huge_pages=False).view(np.uint64),
        out_fids=np.empty(0, dtype=np.uint64),
        out_seen_s=np.empty(0, dtype=np.uint32),
        out_weights=np.empty(0, dtype=np.float32),
        out_state=np.empty(0, dtype=np.float32),
    )


def arrays_for_readers(arrays: TableArrays) -> ReadArrays:
    """Return the subset of a table's arrays that readers need."""
    return ReadArrays(
        words=arrays.words,
        meta=arrays.meta,
        keys=arrays.keys,
        tags=arrays.tags,
        rows=arrays.rows,
        counters=arrays.counters,
    )


def output_buffer_bytes(rows: int, layout: RowLayout) -> tuple[int, int, int, int]:
    """Return the sizes of the output buffers for `rows` rows: IDs, weights, state and last-seen times."""
    return 8 * rows, 4 * rows * layout.width, 4 * rows * layout.state_width, 4 * rows


def with_output_buffers(
    arrays: TableArrays, rows: int, layout: RowLayout, memory: RecycledMemory | None = None
) -> TableArrays:
    """Return the table's arrays with new output buffers for copying out `rows` rows."""
    sizes = output_buffer_bytes(rows, layout)
    if memory is None:
        fids, weights, state, seen_s = (np.empty(size, dtype=np.uint8) for size in sizes)
    else:
        whole = memory.allocate(sum(sizes))
        bounds = pairwise(accumulate(sizes, initial=0))
        fids, weights, state, seen_s = (whole[begin:end] for begin, end in bounds)
    return arrays._replace(
        out_fids=fids.view(np.uint64),
        out_seen_s=seen_s.view(np.uint32),
        out_weights=weights.view(np.float32),
        out_state=state.view(np.float32),
    )


def output_as_delta(arrays: TableArrays, layout: RowLayout, removed: U64) -> TableDelta:
    """Return the rows in the table's output buffers as a read-only TableDelta."""
    rows = arrays.out_fids.size
    change = TableDelta(
        fids=arrays.out_fids,
        last_seen_s=arrays.out_seen_s,
        weights=arrays.out_weights.reshape(rows, layout.width),
        state=arrays.out_state.reshape(rows, layout.state_width),
        removed=removed,
    )
    for array in (change.fids, change.last_seen_s, change.weights, change.state, removed):
        array.setflags(write=False)
    return change


class _ThreadScratch(threading.local):
    """The scratch arrays of the pipelined lookup (ps.kernels.lookup). Each thread has its own, so pulls can run concurrently."""

    def __init__(self) -> None:
        self.arrays = np.empty(lookup.RING, dtype=np.uint64), np.empty(lookup.FOUND, dtype=np.int64)


_THREAD_SCRATCH = _ThreadScratch()


def scratch() -> tuple[U64, I64]:
    """Return scratch space for one kernel call by the calling thread."""
    return _THREAD_SCRATCH.arrays


def as_fids(fids: U64) -> U64:
    """Return feature IDs as a contiguous array for kernels to read. Raises ShapeError unless uint64[n]."""
    if fids.dtype != UINT64 or fids.ndim != 1:
        raise ShapeError(f"fids must be uint64[n], not {fids.dtype}{list(fids.shape)}")
    return fids if fids.flags.carray else as_kernel_input(fids)
