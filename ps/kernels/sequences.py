"""Kernels for history rows, which hold an ID's latest events, each as a time and a 48-bit value.

A row of k events has 5 k words of 32 bits: k *entries* of ENTRY words, and then k sort keys of ORDER_WORDS words.

    entry: the time in 2-second ticks | the low 24 bits of the value | its high 24 bits

A sort key (`order`) breaks ties within a tick, and its low bits are a sequence number (ps.state.event_order). The latest
event is first, and a time of 0 ends the row. Merging rows is commutative and idempotent.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U32, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.event_order import (
    LAST_SEQUENCE,
    ORDER_WORDS,
    last_preceding_key,
    sort_key_at,
    write_sort_key,
)
from trilith.ps.kernels.intrinsics import load, store

ENTRY = 3  # words per event, without its sort key
_HALF = 0xFFFFFF


@inlined
def read_entry_value(words: U32, i: Int) -> Int:
    """Return the 48-bit value of the history entry that starts at words[i]."""
    return np.int64(load(words, i + 2)) << 24 | np.int64(load(words, i + 1))


@inlined
def _entry_capacity(width: Int) -> Int:
    return np.int64(width // (ENTRY + ORDER_WORDS))


@inlined
def _first_not_after(words: U32, at: Int, entries: Int, tick: Int, order: Int) -> Int:
    """Return the index of the newest history entry at or before (tick, order), or `entries` if none is."""
    n = np.int64(0)
    while n < entries:
        entry_tick = np.int64(load(words, at + ENTRY * n))
        if entry_tick < tick:
            break
        if (
            entry_tick == tick
            and sort_key_at(words, at + ENTRY * entries + ORDER_WORDS * n) <= order
        ):
            break
        n += 1
    return n


@inlined
def next_sort_key(words: U32, at: Int, width: Int, tick: Int, order: Int) -> Int:
    """Return a sort key that places a new event after the history row's other events with the same time.

    order: The new event's sort key before it gets a sequence number.
    """
    entries = _entry_capacity(width)
    # Find the latest entry that counts as earlier than the new event. Only one in the same tick affects the key.
    n = _first_not_after(words, at, entries, tick, last_preceding_key(order))
    previous_key = np.int64(order)
    if n < entries and np.int64(load(words, at + ENTRY * n)) == tick:
        entry_key = np.int64(sort_key_at(words, at + ENTRY * entries + ORDER_WORDS * n))
        previous_key = max(previous_key, entry_key)

    # Take the next sequence number, unless it would overflow.
    sequence_number = previous_key & LAST_SEQUENCE
    return previous_key if sequence_number == LAST_SEQUENCE else previous_key + 1


@inlined
def insert_history_event(words: U32, at: Int, width: Int, tick: Int, order: Int, bits: Int) -> None:
    """Insert an event into a history row unless it is a duplicate. A full row drops its oldest event.

    The row is words[at:at + width]. `order` is the event's sort key, and `bits` is its value.
    """
    entries = _entry_capacity(width)
    sort_keys_at = at + ENTRY * entries
    place = _first_not_after(words, at, entries, tick, order)
    if place == entries:  # the row is full of later events
        return

    # Look for a duplicate among the entries with the same time and sort key.
    for n in range(place, entries):
        i = at + ENTRY * n
        if (
            np.int64(load(words, i)) != tick
            or sort_key_at(words, sort_keys_at + ORDER_WORDS * n) != order
        ):
            break
        if read_entry_value(words, i) == bits:
            return

    # Move the older entries back by one, and write the event into the gap.
    i = at + ENTRY * place
    for j in range(sort_keys_at - 1, i + ENTRY - 1, -1):
        store(words, j, load(words, j - ENTRY))
    store(words, i, np.uint32(tick))
    store(words, i + 1, np.uint32(bits & _HALF))
    store(words, i + 2, np.uint32(bits >> 24))

    # Do the same with the sort keys.
    i = sort_keys_at + ORDER_WORDS * place
    for j in range(at + width - 1, i + ORDER_WORDS - 1, -1):
        store(words, j, load(words, j - ORDER_WORDS))
    write_sort_key(words, i, order)


@with_signature()
@with_signature(read_only="more")
@kernel
def merge_sequences(rows: U32, more: U32, width: Int) -> None:
    """Merge the event histories in `more` into `rows` in place. Both are uint32[n * width]."""
    entries = _entry_capacity(width)
    for at in range(0, rows.shape[0], width):
        for n in range(entries - 1, -1, -1):  # from the oldest event to the latest
            i = at + ENTRY * n
            tick = np.int64(load(more, i))
            if tick > 0:
                order = sort_key_at(more, at + ENTRY * entries + ORDER_WORDS * n)
                insert_history_event(rows, at, width, tick, order, read_entry_value(more, i))
