"""Rows that hold the latest events of an ID, each as an entry with a time and a value of 48 bits.

A row of k entries has 5 k words of 32 bits. It begins with three words for each entry: its tick (ps.kernels.counters) and its value in
halves of 24 bits. The orders of the entries follow (ps.event_order). The latest entry is first, and a tick of 0 ends the row.
A row keeps the latest of a set of entries, so merging rows is commutative and idempotent.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U32, Int
from trilith.base.jit.decorators import called_with, inlined, kernel
from trilith.ps.kernels.event_order import (
    LAST_SEQUENCE,
    ORDER_WORDS,
    last_preceding,
    order_at,
    set_order,
)
from trilith.ps.kernels.intrinsics import load, store

ENTRY = 3
_HALF = 0xFFFFFF


@inlined
def bits_at(words: U32, i: Int) -> Int:
    """Return the value of the entry at a word."""
    return np.int64(load(words, i + 2)) << 24 | np.int64(load(words, i + 1))


@inlined
def _entries(width: Int) -> Int:
    return np.int64(width // (ENTRY + ORDER_WORDS))


@inlined
def _first_not_after(words: U32, at: Int, entries: Int, tick: Int, order: Int) -> Int:
    """Return the number of the first entry of a row that is not later than a tick and an order; `entries` if there is none."""
    n = np.int64(0)
    while n < entries:
        own = np.int64(load(words, at + ENTRY * n))
        if own < tick:
            break
        if own == tick and order_at(words, at + ENTRY * entries + ORDER_WORDS * n) <= order:
            break
        n += 1
    return n


@inlined
def sequenced(words: U32, at: Int, width: Int, tick: Int, order: Int) -> Int:
    """Return the order of a new event with its sequence number, so that it follows the row's events of the same time."""
    entries = _entries(width)
    n = _first_not_after(words, at, entries, tick, last_preceding(order))
    before = np.int64(order)
    if n < entries and np.int64(load(words, at + ENTRY * n)) == tick:
        known = np.int64(order_at(words, at + ENTRY * entries + ORDER_WORDS * n))
        before = max(before, known)
    return before if before & LAST_SEQUENCE == LAST_SEQUENCE else before + 1


@inlined
def remember(words: U32, at: Int, width: Int, tick: Int, order: Int, bits: Int) -> None:
    """Insert an entry into the row at a word, unless it is there. The oldest entry falls out. On a tie the new one is later."""
    entries = _entries(width)
    orders = at + ENTRY * entries
    place = _first_not_after(words, at, entries, tick, order)
    if place == entries:
        return
    for n in range(place, entries):
        i = at + ENTRY * n
        if np.int64(load(words, i)) != tick or order_at(words, orders + ORDER_WORDS * n) != order:
            break
        if bits_at(words, i) == bits:
            return
    i = at + ENTRY * place
    for j in range(orders - 1, i + ENTRY - 1, -1):
        store(words, j, load(words, j - ENTRY))
    store(words, i, np.uint32(tick))
    store(words, i + 1, np.uint32(bits & _HALF))
    store(words, i + 2, np.uint32(bits >> 24))
    i = orders + ORDER_WORDS * place
    for j in range(at + width - 1, i + ORDER_WORDS - 1, -1):
        store(words, j, load(words, j - ORDER_WORDS))
    set_order(words, i, order)


@called_with()
@called_with(read_only="more")
@kernel
def merge_sequences(rows: U32, more: U32, width: Int) -> None:
    """Merge the entries of `more` into `rows`; both uint32[n * width]."""
    entries = _entries(width)
    for at in range(0, rows.shape[0], width):
        for n in range(entries - 1, -1, -1):
            i = at + ENTRY * n
            tick = np.int64(load(more, i))
            if tick > 0:
                order = order_at(more, at + ENTRY * entries + ORDER_WORDS * n)
                remember(rows, at, width, tick, order, bits_at(more, i))
