"""Kernels that turn rows of a recommender's state tables into the ranker's inputs. Arrays are contiguous."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, F64, I64, U32, Int
from trilith.base.jit.decorators import kernel, with_signature
from trilith.ps.kernels.intrinsics import load, store
from trilith.recommend.model.kernels.merges import (
    BYTE,
    COUNT_SHIFT,
    COUNTS,
    ENTRY,
    FIRST,
    HISTORY_EVENTS,
    HISTORY_HEAD,
    HISTORY_USED,
    LATEST,
    WEIGHT_SHIFT,
    identity_at,
)

# The pause before a user's first event.
_LONG_S = 1e8

# Imaginary events of one item and of all items, which keep shares small while there are few events.
_PRIOR_COUNT = 0.02
_PRIOR_TOTAL = 10
# A count that has decayed for this many half-lives is treated as 0.
_MOST_HALVINGS = 128
# The cap on the input that counts a user's events.
_MOST_EVENTS = 200.0


@kernel
def decode_histories(
    words: U32, width: Int, weight_of: F32, entries: I64, weights: F32, events: I64
) -> None:
    """Decode the first h entries of r histories. `weight_of` has the weight for each code.

    entries: int64[3 * r * h]. It receives the identities (-1 if unused), the times and the counts.
    weights: float32[r * h], 0 if unused.
    events: int64[2 * r]. It receives each user's number of events, and then how many of them the h entries do not count.
    """
    r = words.shape[0] // width
    plane_size = weights.shape[0]
    h = plane_size // max(r, 1)

    for row in range(r):
        unlisted_events = np.int64(load(words, row * width + HISTORY_EVENTS))
        store(events, row, unlisted_events)
        for j in range(h):
            at = row * width + HISTORY_HEAD + ENTRY * j
            cell = row * h + j
            packed = np.int64(load(words, at + 2))
            is_used = j < load(words, row * width + HISTORY_USED)

            store(entries, cell, np.int64(identity_at(words, at) if is_used else -1))
            store(entries, plane_size + cell, np.int64(load(words, at)))
            store(entries, 2 * plane_size + cell, packed >> COUNT_SHIFT & BYTE)
            store(weights, cell, load(weight_of, packed >> WEIGHT_SHIFT) * is_used)
            unlisted_events -= packed >> COUNT_SHIFT & BYTE
        store(events, r + row, unlisted_events)


@kernel
def write_shares(rows: F64, totals: F64, half_lives_s: F64, out: F64) -> None:
    """Write the share of all events of n rows of the @items table to `out`, float64[half-lives * n].

    A share is (the item's decayed count + _PRIOR_COUNT) / (the decayed count in `totals` + _PRIOR_TOTAL).
    """
    width = totals.shape[0]
    n = rows.shape[0] // width
    for i in range(n):
        age_s = max(load(totals, LATEST) - load(rows, i * width + LATEST), 0.0)
        for h in range(half_lives_s.shape[0]):
            count = load(rows, i * width + COUNTS + h)
            halvings = age_s / load(half_lives_s, h)
            decayed = (
                count * np.exp2(-halvings) if count != 0 and halvings < _MOST_HALVINGS else 0.0
            )
            store(
                out, h * n + i, (decayed + _PRIOR_COUNT) / (load(totals, COUNTS + h) + _PRIOR_TOTAL)
            )


@kernel
def write_popularity(
    rows: F64, shares: F64, places: I64, requests: I64, now_s: F64, out: F32, means: F32
) -> None:
    """Describe n candidates by the rows places[i] of the @items table, whose `shares` come from write_shares().

    out: float32[(half-lives + 2) * n]. It receives the shares, the ages, and the times since the last events.
    means: float32[n]. It receives each candidate's mean share.
    """
    n = places.shape[0]
    half_life_count = out.shape[0] // max(n, 1) - 2
    row_count = shares.shape[0] // max(half_life_count, 1)

    for i in range(n):
        row = load(places, i)
        now = load(now_s, load(requests, i))
        total = np.float32(0)
        for h in range(half_life_count):
            store(out, h * n + i, np.float32(load(shares, h * row_count + row)))
            total += load(out, h * n + i)
        store(means, i, total / np.float32(half_life_count))

        # FIRST holds the time plus 1.
        first_s = load(rows, row * (COUNTS + half_life_count) + FIRST) - 1
        latest_s = max(load(rows, row * (COUNTS + half_life_count) + LATEST), first_s)
        store(out, half_life_count * n + i, np.float32(max(now - first_s, 0.0)))
        store(out, (half_life_count + 1) * n + i, np.float32(max(now - latest_s, 0.0)))


@with_signature(matrices="items times_s out")
@kernel
def write_pauses(items: I64, times_s: I64, events: I64, now_s: F64, offsets: I64, out: F32) -> None:
    """Write each request's last two pauses and its number of events for all its candidates, as float32[3, n].

    items, times_s: int64[r, h], the histories of decode_histories(), newest first.
    offsets: int64[r + 1], the range of each request's candidates.
    """
    for r in range(len(items)):
        at = r * items.shape[1]
        last_pause_s = load(now_s, r) - load(times_s, at) if load(items, at) >= 0 else _LONG_S
        earlier_pause_s = (
            load(times_s, at) - load(times_s, at + 1) if load(items, at + 1) >= 0 else _LONG_S
        )

        for row, value in enumerate(
            (last_pause_s, earlier_pause_s, min(load(events, r), _MOST_EVENTS))
        ):
            for i in range(load(offsets, r), load(offsets, r + 1)):
                store(out, row * out.shape[1] + i, max(value, 0.0))


@with_signature(matrices="x")
@kernel
def shift_and_divide(x: F32, shifts: F32, divisors: F32) -> None:
    """Add a number to each row, and divide the row by another, in place."""
    for row in range(len(x)):
        shift = load(shifts, row)
        divisor = load(divisors, row)
        for i in range(row * x.shape[1], (row + 1) * x.shape[1]):
            store(x, i, (load(x, i) + shift) / divisor)
