"""Kernels that join impressions with user actions: a key index, lists of actions, and deadline tracking.

An entry is a 128-bit join key seen in an impression, an action or both. Entries are numbered by arrival.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F64, I32, I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature

# A block is 2 ** BLOCK_BITS consecutive entries, which share one lower bound of their due times.
BLOCK_BITS = 12
NEVER = np.int64(np.iinfo(np.int64).max)
# Ways to choose among several actions for one label.
FIRST, LAST, LARGEST = 0, 1, 2


@with_signature(matrices="keys")
@kernel
def ensure_entries(slots: I32, low: U64, high: U64, used: Int, keys: U64, out: I32) -> np.int64:
    """Look up or add each join key, write its entry number to `out` (int32[n]), and return the entry count.

    slots: int32[2^k], a hash table of entry numbers with linear probing, in which -1 means empty. The caller
        makes sure that it never fills up.
    low, high: The two halves of each entry's key, with space for all new keys.
    used: The number of entries so far.
    keys: uint64[n, 2], the low and high halves of the keys to look up.
    """
    mask = np.uint64(slots.shape[0] - 1)
    n_entries = np.int64(used)
    for i in range(keys.shape[0]):
        slot = keys[i, 0] & mask
        while True:
            entry = np.int64(slots[np.int64(slot)])
            if entry < 0:
                entry = n_entries
                low[entry] = keys[i, 0]
                high[entry] = keys[i, 1]
                slots[np.int64(slot)] = np.int32(entry)
                n_entries += 1
                break
            if low[entry] == keys[i, 0] and high[entry] == keys[i, 1]:
                break
            slot = (slot + np.uint64(1)) & mask
        out[i] = np.int32(entry)
    return n_entries


@kernel
def link_actions(heads: I32, following: I32, owners: I32, begin: Int, end: Int) -> None:
    """Prepend the user actions [begin, end) to the linked lists of their join entries (one per join key).

    heads: Each entry's newest action, or -1. following: Each action's next older action, or -1.
    owners: Each action's entry.
    """
    for action in range(begin, end):
        following[action] = heads[owners[action]]
        heads[owners[action]] = np.int32(action)


@kernel
def set_due(due_us: I64, bounds_us: I64, entries: I32, times_us: I64) -> None:
    """Set the deadlines of entries to `times_us`, and lower the bound of each entry's block accordingly."""
    for i in range(entries.shape[0]):
        entry = np.int64(entries[i])
        due_us[entry] = times_us[i]
        block = entry >> BLOCK_BITS
        bounds_us[block] = min(bounds_us[block], times_us[i])


@kernel
def take_due(due_us: I64, bounds_us: I64, used: Int, until_us: Int, out: I32) -> np.int64:
    """Write the join entries whose deadline is at most `until_us` to `out`, and clear those deadlines.

    The entries are in ascending order. Returns the number written, which is at most len(out).

    bounds_us: A lower bound of the deadlines in each block of entries, so that most blocks need no scan.
    """
    n = np.int64(0)
    for block in range(bounds_us.shape[0]):
        if bounds_us[block] > until_us:
            continue
        earliest_left_us = NEVER
        begin = np.int64(block) << BLOCK_BITS
        for entry in range(begin, min(np.int64(used), begin + (1 << BLOCK_BITS))):
            if due_us[entry] <= until_us and n < out.shape[0]:
                out[n] = np.int32(entry)
                n += 1
                due_us[entry] = NEVER
            else:
                earliest_left_us = min(earliest_left_us, due_us[entry])
        bounds_us[block] = earliest_left_us
    return n


@kernel
def count_actions(
    entries: I32, heads: I32, following: I32, times_us: I64, out_counts: I64, out_latest_us: I64
) -> None:
    """Write the number of user actions of each join entry, and the time of the latest, to int64[n] arrays."""
    for i in range(entries.shape[0]):
        out_counts[i], out_latest_us[i] = 0, -NEVER
        action = heads[entries[i]]
        while action >= 0:
            out_counts[i] += 1
            out_latest_us[i] = max(out_latest_us[i], times_us[action])
            action = following[action]


@kernel
def list_actions(entries: I32, heads: I32, following: I32, out: I64) -> None:
    """Write the user actions of the join entries to `out`, entry by entry. count_actions() gives its size."""
    n = np.int64(0)
    for i in range(entries.shape[0]):
        action = heads[entries[i]]
        while action >= 0:
            out[n] = action
            n += 1
            action = following[action]


@inlined
def _is_repeat(action: Int, following: I32, labels: U8, values: F64, times_us: I64) -> bool:
    """Return whether an earlier action of the same impression has the same time, label and value."""
    older = following[action]
    while older >= 0:
        is_same = times_us[older] == times_us[action] and values[older] == values[action]
        if is_same and labels[older] == labels[action]:
            return True
        older = following[older]
    return False


@with_signature(matrices="out_values out_delays_us")
@kernel
def choose_actions(
    entries: I32,
    shown_us: I64,
    heads: I32,
    following: I32,
    labels: U8,
    values: F64,
    times_us: I64,
    windows_us: I64,
    early_us: Int,
    keeps: U8,
    out_values: F64,
    out_delays_us: I64,
) -> None:
    """Choose the action that determines each label of each impression, by event time and then stream order.

    entries: int32[n]. shown_us: int64[n], the impression times. labels, values, times_us: One per action.
    windows_us, keeps: For each of k labels, the attribution window and the rule for choosing among actions.
    early_us: An action up to this long before its impression counts as immediate.
    out_values, out_delays_us: [n, k]. A delay of -1 means that there is no action.
    """
    for i in range(entries.shape[0]):
        out_delays_us[i, :] = -1
        out_values[i, :] = 0.0
        action = heads[entries[i]]
        # The list runs from the newest action to the oldest. Of equal times, FIRST thus takes the one that arrived
        # first (<=), and LAST keeps the one that arrived last (>).
        while action >= 0:
            label = np.int64(labels[action])
            delay = times_us[action] - shown_us[i]
            value = values[action]
            if -early_us <= delay <= windows_us[label]:
                # Offset delays for now, so that early actions keep their order and -1 still means none.
                delay += early_us
                chosen_delay = out_delays_us[i, label]
                chosen_value = out_values[i, label]

                if keeps[label] == FIRST:
                    is_better = delay <= chosen_delay
                elif keeps[label] == LAST:
                    is_better = delay > chosen_delay and not _is_repeat(
                        action, following, labels, values, times_us
                    )
                else:  # LARGEST, and the earliest of equal values
                    is_better = value > chosen_value or (
                        value == chosen_value and delay < chosen_delay
                    )

                # Without a choice so far, any action wins. LAST covers that case above, where it skips repeats.
                if is_better or (chosen_delay < 0 and keeps[label] != LAST):
                    out_delays_us[i, label] = delay
                    out_values[i, label] = value
            action = following[action]

        # Remove the offset. Early actions get a delay of 0.
        for number in range(out_delays_us.shape[1]):
            if out_delays_us[i, number] >= 0:
                out_delays_us[i, number] = max(out_delays_us[i, number] - early_us, np.int64(0))
