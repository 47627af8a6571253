"""Kernels that store and compare the 60-bit keys that order events within a 2-second time bucket.

From the highest bits down, a key holds the microseconds within the bucket, the rank (the number of the
stream partition) and a sequence number. It is stored in two words of 30 bits, lowest first. See
ps.state.event_order.
"""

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
def sort_key_at(words: U32, i: Int) -> Int:
    """Read an event's 60-bit sort key from words[i] and words[i + 1]."""
    return np.int64(load(words, i + 1)) << 30 | np.int64(load(words, i))


@inlined
def write_sort_key(words: U32, i: Int, order: Int) -> None:
    """Store an event's 60-bit sort key in words[i] and words[i + 1]."""
    store(words, i, np.uint32(order & _WORD))
    store(words, i + 1, np.uint32(order >> 30))


@inlined
def last_preceding_key(order: Int) -> Int:
    """Return the largest sort key of any event that counts as earlier than the event with the key `order`.

    Known events with the same microsecond and rank count as earlier. For rank 0, which a single worker uses,
    those of all ranks do.
    """
    return np.int64(order | LAST_SEQUENCE | (_RANK if order & _RANK == 0 else 0))
