"""The kernel that finds the pairs of items in a batch of events. Arrays are flat."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import load, store
from trilith.recommend.model.kernels.merges import (
    ENTRY,
    HISTORY_HEAD,
    HISTORY_USED,
    add_entry,
    identity_at,
)

# An event enters the "after" lists of this many earlier items, and its own "before" list gets this many.
AFTER, BEFORE = 5, 20
# The arrays `lists`, `others` and `weights` of find_pairs().
_Out = tuple[I64, I64, F32]


@inlined
def _write_pair(
    out: _Out, at: Int, first: Int, second: Int, distance: Int, weight: np.float32
) -> Int:
    """Write the entries for two items of one user from the index `at` on, and return the next index.

    `first` enters the "before" list of `second` with weight / sqrt(distance). If they are at most AFTER apart,
    `second` also enters the "after" list of `first` with weight / distance.
    """
    lists, others, weights = out
    store(lists, at, 2 * second + 1)
    store(others, at, first)
    store(weights, at, np.float32(weight / math.sqrt(distance)))

    if distance > AFTER:
        return at + 1
    store(lists, at + 1, 2 * first)
    store(others, at + 1, second)
    store(weights, at + 1, np.float32(weight / distance))
    return at + 2


@kernel
def find_pairs(
    histories: U32,
    width: Int,
    latest: Int,
    users: I64,
    events: U32,
    event_weights: F32,
    earlier: U32,
    lists: I64,
    others: I64,
    weights: F32,
) -> Int:
    """Add events to their users' histories in order, and return the number of pairs with their other items.

    A late event is also paired with the items after it, unless its own item is among them, as in a replay.

    latest: The number of entries that a history keeps whatever their counts.
    users: Each event's row in `histories`.
    events: Their history entries, uint32[n * 3].
    earlier: Receives the history before each of the first events, as many as fit.
    lists, others, weights: Receive the pairs, and need 2 * n * (AFTER + BEFORE) elements. A list is twice its
        item's identity, plus 1 for the items that came before it. A pair adds the item in `others` to that list.
    """
    pairs = np.int64(0)
    out = (lists, others, weights)
    capacity = (width - HISTORY_HEAD) // ENTRY  # the most entries in a history
    for i in range(users.shape[0]):
        history_at = load(users, i) * width
        item = identity_at(events, ENTRY * i)
        if (i + 1) * width <= earlier.shape[0]:
            for j in range(width):
                store(earlier, i * width + j, load(histories, history_at + j))

        # Pair the item with earlier ones. A history is sorted newest first, and an entry's first word is its
        # time.
        distance = np.int64(0)
        later_items = np.int64(0)
        # An event is a replay if the history already has its item at the same or a later time. A history has at
        # most one entry per item, because add_entry() merges repeats, so `is_new` is assigned at most once in the loop.
        is_new = True
        weight = load(event_weights, i)
        for j in range(np.int64(load(histories, history_at + HISTORY_USED))):
            entry = history_at + HISTORY_HEAD + ENTRY * j
            other = identity_at(histories, entry)
            if other == item:
                is_new = load(histories, entry) < load(events, ENTRY * i)
            elif load(histories, entry) > load(events, ENTRY * i):
                later_items += 1
            elif distance < BEFORE:
                distance += 1
                pairs = np.int64(_write_pair(out, pairs, other, item, distance, weight))

        # Pair a late event with the nearest later items.
        # If a full history has only later items, their distance is unknown. Otherwise, the later items are the first
        # entries, and entry j is later_items - j steps after the event.
        are_distances_known = later_items < capacity
        if is_new and are_distances_known:
            for j in range(max(int(later_items) - BEFORE, 0), later_items):
                other = identity_at(histories, history_at + HISTORY_HEAD + ENTRY * j)
                pairs = np.int64(_write_pair(out, pairs, item, other, later_items - j, weight))

        add_entry(histories, history_at, width, latest, events, ENTRY * i)
    return pairs
