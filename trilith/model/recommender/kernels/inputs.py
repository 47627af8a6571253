"""Kernels that turn rows of a recommender's state tables into the ranker's inputs. Arrays are contiguous."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, F64, I64, U32, Int
from trilith.base.jit.decorators import kernel, with_signature
from trilith.model.recommender.kernels.merges import (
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
from trilith.ps.kernels.intrinsics import load, store

# The pause before a user's first event.
_LONG_S = 1e8


@kernel
def decode_histories(
    words: U32, width: Int, weight_of: F32, entries: I64, weights: F32, events: I64
) -> None:
    """Decode the first h entries of r histories. `weight_of` has the weight for each code.

    entries: int64[3 * r * h]. It receives the identities (-1 if unused), the times and the counts.
    weights: float32[r * h], 0 if unused. events: int64[2 * r]. It receives all events, and those without an entry.
    """
    r, size = words.shape[0] // width, weights.shape[0]
    h = size // max(r, 1)
    for row in range(r):
        left = np.int64(load(words, row * width + HISTORY_EVENTS))
        store(events, row, left)
        for j in range(h):
            at, to = row * width + HISTORY_HEAD + ENTRY * j, row * h + j
            rest, is_used = (
                np.int64(load(words, at + 2)),
                j < load(words, row * width + HISTORY_USED),
            )
            store(entries, to, np.int64(identity_at(words, at) if is_used else -1))
            store(entries, size + to, np.int64(load(words, at)))
            store(entries, 2 * size + to, rest >> COUNT_SHIFT & BYTE)
            store(weights, to, load(weight_of, rest >> WEIGHT_SHIFT) * is_used)
            left -= rest >> COUNT_SHIFT & BYTE
        store(events, r + row, left)


@kernel
def write_shares(rows: F64, totals: F64, half_lives_s: F64, out: F64) -> None:
    """Write the share of all events of n rows of the @items table to `out`, float64[half-lives * n].

    Few events give small shares.
    """
    width = totals.shape[0]
    n = rows.shape[0] // width
    for i in range(n):
        age_s = max(load(totals, LATEST) - load(rows, i * width + LATEST), 0.0)
        for h in range(half_lives_s.shape[0]):
            count, halvings = load(rows, i * width + COUNTS + h), age_s / load(half_lives_s, h)
            decayed = count * np.exp2(-halvings) if count != 0 and halvings < 128 else 0.0
            store(out, h * n + i, (decayed + 0.02) / (load(totals, COUNTS + h) + 10))


@kernel
def write_popularity(
    rows: F64, shares: F64, places: I64, requests: I64, now_s: F64, out: F32, means: F32
) -> None:
    """Describe n candidates by the rows places[i] of the @items table, whose `shares` come from write_shares().

    out: float32[(half-lives + 2) * n]. It receives the shares, the ages, and the times since the last events.
    means: float32[n]. It receives each candidate's mean share.
    """
    n = places.shape[0]
    lives = out.shape[0] // max(n, 1) - 2
    distinct = shares.shape[0] // max(lives, 1)
    for i in range(n):
        at, now, total = load(places, i), load(now_s, load(requests, i)), np.float32(0)
        for h in range(lives):
            store(out, h * n + i, np.float32(load(shares, h * distinct + at)))
            total += load(out, h * n + i)
        store(means, i, total / np.float32(lives))
        first_s = load(rows, at * (COUNTS + lives) + FIRST) - 1
        latest_s = max(load(rows, at * (COUNTS + lives) + LATEST), first_s)
        store(out, lives * n + i, np.float32(max(now - first_s, 0.0)))
        store(out, (lives + 1) * n + i, np.float32(max(now - latest_s, 0.0)))


@with_signature(matrices="items times_s out")
@kernel
def write_pauses(items: I64, times_s: I64, events: I64, now_s: F64, offsets: I64, out: F32) -> None:
    """Write each request's last two pauses and its number of events for all its candidates, as float32[3, n]."""
    for r in range(len(items)):
        at = r * items.shape[1]
        last_s = load(now_s, r) - load(times_s, at) if load(items, at) >= 0 else _LONG_S
        before_s = (
            load(times_s, at) - load(times_s, at + 1) if load(items, at + 1) >= 0 else _LONG_S
        )
        for row, value in enumerate((last_s, before_s, min(load(events, r), 200.0))):
            for i in range(load(offsets, r), load(offsets, r + 1)):
                store(out, row * out.shape[1] + i, max(value, 0.0))


@with_signature(matrices="x")
@kernel
def shift_and_divide(x: F32, shifts: F32, divisors: F32) -> None:
    """Add a number to each row, and divide the row by another, in place."""
    for row in range(len(x)):
        shift, divisor = load(shifts, row), load(divisors, row)
        for i in range(row * x.shape[1], (row + 1) * x.shape[1]):
            store(x, i, (load(x, i) + shift) / divisor)
