"""The kernel that finds the pairs of items in a batch of events. Arrays are flat."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U32, Int
from trilith.base.jit.decorators import kernel
from trilith.model.recommender.kernels.merges import (
    ENTRY,
    HISTORY_HEAD,
    HISTORY_USED,
    add_entry,
    identity_at,
)
from trilith.ps.kernels.intrinsics import load, store

# An event enters the "after" lists of this many earlier items, and its own "before" list gets this many.
AFTER, BEFORE = 5, 20


@kernel
def find_pairs(
    histories: U32,
    width: Int,
    users: I64,
    events: U32,
    event_weights: F32,
    earlier: U32,
    lists: I64,
    others: I64,
    weights: F32,
) -> Int:
    """Add events to their users' histories in order, and return the number of pairs with earlier items.

    users: Each event's row in `histories`. events: Their history entries, uint32[n * 3].
    earlier: Receives the history before each of the first events, as many as fit.
    lists, others, weights: Receive the pairs, and need n * (AFTER + BEFORE) elements. A list is twice its
        item's identity, plus 1 for the items that came before it.
    """
    pairs = np.int64(0)
    for i in range(users.shape[0]):
        at, item = load(users, i) * width, identity_at(events, ENTRY * i)
        if (i + 1) * width <= earlier.shape[0]:
            for j in range(width):
                store(earlier, i * width + j, load(histories, at + j))
        distance, weight = 0, load(event_weights, i)
        for j in range(np.int64(load(histories, at + HISTORY_USED))):
            entry = at + HISTORY_HEAD + ENTRY * j
            other = identity_at(histories, entry)
            if other == item or load(histories, entry) > load(events, ENTRY * i):
                continue
            distance += 1
            if distance > BEFORE:
                break
            store(lists, pairs, 2 * item + 1)
            store(others, pairs, other)
            store(weights, pairs, np.float32(weight / math.sqrt(distance)))
            pairs += 1
            if distance <= AFTER:
                store(lists, pairs, 2 * other)
                store(others, pairs, item)
                store(weights, pairs, np.float32(weight / distance))
                pairs += 1
        add_entry(histories, at, width, events, ENTRY * i)
    return pairs
