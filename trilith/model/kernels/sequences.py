"""A kernel that reads and updates sequence features slate by slate, in stream order."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U32, U64, Bool, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.sequences import (
    ENTRY,
    insert_history_event,
    next_sort_key,
    read_entry_value,
)


@kernel
def look_up_and_record(
    places: I64,
    slates: I64,
    ticks: I64,
    orders: I64,
    happened: Bool,
    bits: I64,
    rows: U32,
    recorded: U32,
    width: Int,
    most: Int,
    out: U64,
    offsets: I64,
) -> None:
    """Look up each example's history as it was before its slate, then append the slate's own events.

    Example i gets up to `most` values, latest first, in out[offsets[i]:offsets[i + 1]] (uint64[n * most]).
    `places` (int64[n]) holds each example's row or -1, and `slates` (int64[p + 1]) the slate offsets. Each
    example flagged in `happened` adds its time (`ticks`), sort key (`orders`) and value (`bits`) to both
    `rows` and `recorded` (uint32[u * width] each).
    """
    written = 0
    offsets[0] = 0
    for slate in range(len(slates) - 1):
        for i in range(slates[slate], slates[slate + 1]):
            if places[i] >= 0:
                row_at = places[i] * width
                for entry in range(row_at, row_at + most * ENTRY, ENTRY):
                    # The first word of an unused entry is 0.
                    if load(rows, entry) == np.uint32(0):
                        break
                    out[written] = np.uint64(read_entry_value(rows, entry))
                    written += 1
            offsets[i + 1] = written

        for i in range(slates[slate], slates[slate + 1]):
            if happened[i] and places[i] >= 0:
                row_at = places[i] * width
                order = next_sort_key(rows, row_at, width, ticks[i], orders[i])
                insert_history_event(rows, row_at, width, ticks[i], order, bits[i])
                insert_history_event(recorded, row_at, width, ticks[i], order, bits[i])
