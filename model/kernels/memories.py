"""What ids did last before each page, read and remembered in the order of the stream."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U32, U64, Bool, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.memories import ENTRY, bits_at, remember, sequenced


@kernel
def recall(
    places: I64,
    pages: I64,
    ticks: I64,
    orders: I64,
    happened: Bool,
    bits: I64,
    rows: U32,
    noted: U32,
    width: Int,
    most: Int,
    out: U64,
    offsets: I64,
) -> None:
    """Example i gets the bits of the latest entries of its row before its page: out[offsets[i]:offsets[i + 1]], latest first.

    places: int64[n], the row of each; -1: none. pages: int64[p + 1], where they begin. happened: bool[n], which of them leave an entry,
    of ticks, orders (ps.event_order) and bits, int64[n]. rows: uint32[u * width], which get these; noted: of the same shape, gets them alone. most: entries
    for each example. out: uint64[n * most]. offsets: int64[n + 1].
    """
    found = 0
    offsets[0] = 0
    for page in range(len(pages) - 1):
        for i in range(pages[page], pages[page + 1]):
            if places[i] >= 0:
                at = places[i] * width
                for entry in range(at, at + most * ENTRY, ENTRY):
                    if load(rows, entry) == np.uint32(0):
                        break
                    out[found] = np.uint64(bits_at(rows, entry))
                    found += 1
            offsets[i + 1] = found
        for i in range(pages[page], pages[page + 1]):
            if happened[i] and places[i] >= 0:
                at = places[i] * width
                order = sequenced(rows, at, width, ticks[i], orders[i])
                remember(rows, at, width, ticks[i], order, bits[i])
                remember(noted, at, width, ticks[i], order, bits[i])
