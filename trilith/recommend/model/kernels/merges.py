"""Kernels that merge entries into the rows of a recommender's state tables.

recommend.model.tables describes the layouts. Rows are flat, and entry i goes to row places[i].
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, F64, I64, U32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import load, store

# A list of neighbors: the sum of all weights, the current value of a weight of 1, and the number of entries. Then
# come the entries' weights, and the low and the high words of their identities.
LIST_TOTAL, LIST_UNIT, LIST_USED, LIST_HEAD = range(4)
# The weight after which a list's earlier entries have faded to 1 / e.
_MEMORY = np.float32(1_000)
# A list is rescaled to a unit of 1 when its unit exceeds this.
_LARGEST_UNIT = np.float32(1e3)
_ONE = np.float32(1)

# A history: the number of events and of entries, then three words for each distinct item, newest first. They hold
# the time in seconds, the identity's low word, and its high bits with a count and a code for the weight.
HISTORY_EVENTS, HISTORY_USED, HISTORY_HEAD = range(3)
ENTRY = 3
# The third word is: weight code (8 bits) | count (8) | high bits of the identity (16).
COUNT_SHIFT, WEIGHT_SHIFT, HIGH_BITS, BYTE = 16, 24, 0xFFFF, 0xFF
# The code of a weight is 128, plus 8 for each doubling.
UNIT_CODE, CODES_PER_DOUBLING = 128, 8

# An item's counts: its first event's time plus 1, its latest event's time, and one count for each half-life.
FIRST, LATEST, COUNTS = range(3)


@kernel
def add_neighbors(
    words: U32, floats: F32, width: Int, places: I64, entries: U32, weights: F32
) -> None:
    """Add weights to lists. A full list replaces its lightest entry. `floats` is a view of `words`.

    entries: uint32[n * 3], the low and the high word of an identity, and a word that `weights` views.
    A row is [head | weights | low words | high words], and the last three parts have equal lengths.
    """
    capacity = (width - LIST_HEAD) // ENTRY
    for i in range(places.shape[0]):
        row_at = load(places, i) * width
        weights_at = row_at + LIST_HEAD
        low = load(entries, 3 * i)
        high = load(entries, 3 * i + 1)

        # Find the item's position in the list.
        used = np.int64(load(words, row_at + LIST_USED))
        position = np.int64(-1)
        for j in range(used):
            if (
                load(words, weights_at + capacity + j) == low
                and load(words, weights_at + 2 * capacity + j) == high
            ):
                position = np.int64(j)
                break

        # A new item starts at weight 0, in a free position or in that of the lightest entry.
        if position < 0:
            position = used
            if used < capacity:
                store(words, row_at + LIST_USED, np.uint32(used + 1))
            else:
                # Positive floats are ordered like their bits, and a minimum of integers is vectorized.
                # Each key is the weight's bits, followed by the position in the low 16 bits.
                lightest = np.int64(1) << 62
                for j in range(capacity):
                    lightest = min(lightest, np.int64(load(words, weights_at + j)) << 16 | j)
                position = lightest & 0xFFFF
            store(floats, weights_at + position, np.float32(0))
            store(words, weights_at + capacity + position, low)
            store(words, weights_at + 2 * capacity + position, high)

        weight = load(weights, 3 * i + 2)
        unit = max(load(floats, row_at + LIST_UNIT), _ONE)
        store(floats, weights_at + position, load(floats, weights_at + position) + weight * unit)
        store(floats, row_at + LIST_TOTAL, load(floats, row_at + LIST_TOTAL) + weight * unit)

        # Later weights count for more, which is cheaper than fading all earlier ones.
        unit *= _ONE + weight / _MEMORY
        if unit > _LARGEST_UNIT:
            for j in range(np.int64(load(words, row_at + LIST_USED))):
                # The floor keeps a weight from underflowing to 0.
                store(
                    floats,
                    weights_at + j,
                    max(load(floats, weights_at + j) / unit, np.float32(1e-20)),
                )
            store(floats, row_at + LIST_TOTAL, load(floats, row_at + LIST_TOTAL) / unit)
            unit = _ONE
        store(floats, row_at + LIST_UNIT, unit)


@inlined
def identity_at(words: U32, at: Int) -> Int:
    """Return the identity of the history entry that starts at words[at]."""
    return (np.int64(load(words, at + 2)) & HIGH_BITS) << 32 | np.int64(load(words, at + 1))


@inlined
def _least_valuable(words: U32, first: Int, begin: Int, end: Int, now_s: Int) -> Int:
    """Return the position from `begin` to `end` with the lowest count^2 / age, or the last such position.

    The ratio has no time scale, so it suits hourly and monthly habits alike. A former favorite loses its place in the
    end, which it would not by its count alone.
    """
    position = begin
    lowest = np.inf
    for j in range(begin, end):
        count = np.int64(load(words, first + ENTRY * j + 2)) >> COUNT_SHIFT & BYTE
        age_s = now_s - np.int64(load(words, first + ENTRY * j))
        value = count * count / (age_s + 1.0)
        if value <= lowest:
            position = np.int64(j)
            lowest = value
    return position


@inlined
def add_entry(words: U32, at: Int, width: Int, latest: Int, entries: U32, entry: Int) -> None:
    """Insert the entry that starts at entries[entry] into a history, by its time and ahead of equal times.

    An item that is already there keeps one entry, with the later time, the larger weight and both counts.
    A full history keeps its `latest` entries, and evicts the least valuable other one. Without others, the oldest leaves.
    """
    capacity = (width - HISTORY_HEAD) // ENTRY
    first = at + HISTORY_HEAD
    used = np.int64(load(words, at + HISTORY_USED))
    item = identity_at(entries, entry)
    time_s = load(entries, entry)
    new_word = np.int64(load(entries, entry + 2))
    count = new_word >> COUNT_SHIFT & BYTE
    code = new_word >> WEIGHT_SHIFT
    store(words, at + HISTORY_EVENTS, np.uint32(load(words, at + HISTORY_EVENTS) + count))

    # Merge with the item's old entry, whose position becomes free. Otherwise the free position is the end.
    freed = used
    for j in range(used):
        if identity_at(words, first + ENTRY * j) == item:
            old_word = np.int64(load(words, first + ENTRY * j + 2))
            count = min(count + (old_word >> COUNT_SHIFT & BYTE), np.int64(BYTE))
            code = max(code, old_word >> WEIGHT_SHIFT)
            time_s = max(time_s, load(words, first + ENTRY * j))
            freed = np.int64(j)
            break

    # Make room for a new item among the older entries, and close the gap.
    if freed == capacity and latest < capacity:
        now_s = np.int64(max(time_s, load(words, first)))
        evicted = _least_valuable(words, first, latest, capacity, now_s)
        for j in range(first + ENTRY * evicted, first + ENTRY * (capacity - 1)):
            store(words, j, load(words, j + ENTRY))
        used = freed = np.int64(capacity - 1)

    # Find the new position. A full history drops an entry that is older than all of its own.
    place = np.int64(0)
    while place < freed and load(words, first + ENTRY * place) > time_s:
        place += 1
    if place == capacity:
        return

    # Shift the entries between the two positions by one. A new item evicts the oldest of a full history.
    if freed == used and used < capacity:
        store(words, at + HISTORY_USED, np.uint32(used + 1))
    place_at = first + ENTRY * place
    overwritten_at = first + ENTRY * min(freed, capacity - 1)
    for j in range(overwritten_at - 1, place_at - 1, -1):
        store(words, j + ENTRY, load(words, j))

    store(words, place_at, time_s)
    store(words, place_at + 1, np.uint32(item & 0xFFFFFFFF))
    packed = item >> 32 | count << COUNT_SHIFT | code << WEIGHT_SHIFT
    store(words, place_at + 2, np.uint32(packed))


@kernel
def add_history_entries(words: U32, width: Int, latest: Int, places: I64, entries: U32) -> None:
    """Insert entries (uint32[n * 3]) into histories. See add_entry() for `latest`."""
    for i in range(places.shape[0]):
        add_entry(words, load(places, i) * width, width, latest, entries, ENTRY * i)


@kernel
def add_counts(rows: F64, half_lives_s: F64, places: I64, entries: F64) -> None:
    """Add events to decayed counts. entries: float64[n * 2], a time in seconds and a weight.

    The counts are stored as of the latest event. An entry of weight 0 only makes the item known.
    """
    width = COUNTS + half_lives_s.shape[0]
    for i in range(places.shape[0]):
        at = load(places, i) * width
        time_s = load(entries, 2 * i)
        weight = load(entries, 2 * i + 1)
        # FIRST holds the time plus 1, so that 0 means an unknown item.
        first = load(rows, at + FIRST)
        store(rows, at + FIRST, min(first, time_s + 1) if first else time_s + 1)
        if weight == 0:
            continue

        # Decay the older of the stored count and the event to the time of the newer one.
        since_s = time_s - load(rows, at + LATEST)
        store(rows, at + LATEST, max(time_s, load(rows, at + LATEST)))
        for h in range(half_lives_s.shape[0]):
            decay = np.exp2(-abs(since_s) / load(half_lives_s, h))
            count = load(rows, at + COUNTS + h)
            store(
                rows,
                at + COUNTS + h,
                count * decay + weight if since_s > 0 else count + weight * decay,
            )


@kernel
def keep_best(rows: F64, width: Int, places: I64, entries: F64, may_fall: Int) -> None:
    """Keep the items with the highest scores. Rows and entries are pairs of an identity plus 1 and a score.

    may_fall: 1 if an item's new score replaces its stored score even if it is lower, or else 0.
    """
    for i in range(places.shape[0]):
        at = load(places, i) * width
        item = load(entries, 2 * i)
        score = load(entries, 2 * i + 1)

        # The target is the item's own pair, or else the first empty pair, or else the lowest score.
        target = at
        for j in range(at, at + width, 2):
            stored_item = load(rows, j)
            if stored_item == item or stored_item == 0:
                target = j
                break
            if load(rows, j + 1) < load(rows, target + 1):
                target = j

        is_replaced = may_fall != 0 and load(rows, target) == item
        if is_replaced or load(rows, target) == 0 or load(rows, target + 1) < score:
            store(rows, target, item)
            store(rows, target + 1, score)
