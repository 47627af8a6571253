"""Store and compare the orders of events within a tick (ps.event_order). An order takes two words of 30 bits."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U32, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store

SEQUENCE_BITS, RANK_BITS, ORDER_WORDS = 22, 17, 2
LAST_SEQUENCE = (1 << SEQUENCE_BITS) - 1
_RANK = ((1 << RANK_BITS) - 1) << SEQUENCE_BITS
_WORD = (1 << 30) - 1


@inlined
def order_at(words: U32, i: Int) -> Int:
    """Return the order that is stored at a word."""
    return np.int64(load(words, i + 1)) << 30 | np.int64(load(words, i))


@inlined
def set_order(words: U32, i: Int, order: Int) -> None:
    """Store an order at a word."""
    store(words, i, np.uint32(order & _WORD))
    store(words, i + 1, np.uint32(order >> 30))


@inlined
def last_preceding(order: Int) -> Int:
    """Return the highest order that a known event of the same tick can have and still precede a new event."""
    return np.int64(order | LAST_SEQUENCE | (_RANK if order & _RANK == 0 else 0))
