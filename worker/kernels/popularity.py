"""Kernels for the popularity baseline, which scores items by their recent clicks before each slate.

An item's counts are a counter row (ps.kernels.counters) with one window. Times are ticks, counted from 1. A row counts
each outcome in two *panes* of panes[0] ticks: the pane of its last event, and the one before it.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I32, I64, U32, U64, Bool, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.counters import LAST, CounterLayout, advance_windows, count_outcome
from trilith.ps.kernels.intrinsics import load

# The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio.
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
# Smoothing: the global CTR counts as this many views of each item.
_PRIOR = 10.0
# The number of score bins, and the bins per unit of log score.
BINS, _PER_STEP = 1_024, 64.0

# The outcomes of a counter row.
_VIEW = 0
_CLICK = 1
# The row that counts all items together.
_ALL_ITEMS = 0


@kernel
def find_rows(fids: U64, keys: U64, index: I32, known: Int, places: I64) -> Int:
    """Find or add each feature ID's row, write it to `places` (-1 if full), and return the new row count.

    keys: uint64[capacity], the feature ID of each row. The first `known` rows are in use.
    index: int32[power of two > capacity], a hash table of row numbers with linear probing. A free slot holds -1.
    """
    mask = np.uint64(len(index) - 1)
    for i in range(len(fids)):
        slot = (fids[i] * _GOLDEN >> np.uint64(32)) & mask
        while index[slot] >= 0 and keys[index[slot]] != fids[i]:
            slot = (slot + np.uint64(1)) & mask
        if index[slot] < 0 and known < len(keys):
            keys[known] = fids[i]
            index[slot] = known
            known += 1
        places[i] = index[slot]
    return known


@inlined
def _recent_count(
    rows: U32, row: Int, tick: Int, outcome: Int, layout: CounterLayout, panes: I64
) -> float:
    """Return an item's views (outcome 0) or clicks (outcome 1) in the sliding window ending at time `tick`."""
    at = row * layout.width
    last = np.int64(load(rows, at + LAST))
    if last == 0:
        return 0.0

    tick = max(tick, last)
    panes_since_last = (tick - 1) // panes[0] - (last - 1) // panes[0]
    if panes_since_last > 1:
        return 0.0

    # The window is one pane long. The pane before that of `tick` counts by the share that the window still covers.
    newest_at = at + layout.counts_at + 2 * outcome  # the older pane's count follows
    overlap: float = 1.0 - ((tick - 1) % panes[0]) / panes[0]
    newest = float(load(rows, newest_at))
    if panes_since_last == 1:
        return overlap * newest
    return newest + overlap * float(load(rows, newest_at + 1))


@inlined
def _histogram_bin(logarithm: float) -> int:
    return min(max(int(logarithm * _PER_STEP), 0), BINS - 1)


@with_signature(matrices="scores", cubes="histogram")
@kernel
def score_by_clicks(
    places: I64,
    slates: I64,
    ticks: I64,
    clicked: Bool,
    weights: I64,
    rows: U32,
    before: U32,
    layout: CounterLayout,
    panes: I64,
    scores: F32,
    histogram: I64,
) -> None:
    """Score items by their clicks and CTR before each slate, then count the slate's outcomes.

    places: int64[n], each item's row, or -1 if it has none. Row 0 counts all items.
    slates: int64[p + 1]. Slate s has the examples from slates[s] up to slates[s + 1].
    ticks, weights: int64[n], each example's time, and its weight in the histogram.
    rows: uint32[row count * layout.width], the counter rows, which are updated in place.
    before: Restored counts in the layout of `rows`, which are only read. It is empty if there are none.
    scores: float32[2, n], which receives each item's clicks and its CTR.
    histogram: int64[2, 2, BINS], the weights by score (clicks or CTR), label and bin, which are updated in place.
    """
    has_before = len(before) > 0
    for slate in range(len(slates) - 1):
        begin, end = slates[slate], slates[slate + 1]
        if begin == end:
            continue

        # The global CTR has a prior of one click in ten views.
        tick = ticks[begin]
        clicks = _recent_count(rows, _ALL_ITEMS, tick, _CLICK, layout, panes)
        views = _recent_count(rows, _ALL_ITEMS, tick, _VIEW, layout, panes)
        if has_before:
            clicks += _recent_count(before, _ALL_ITEMS, tick, _CLICK, layout, panes)
            views += _recent_count(before, _ALL_ITEMS, tick, _VIEW, layout, panes)
        global_rate = (clicks + 1.0) / (max(views, clicks) + 10.0)

        for i in range(begin, end):
            clicks = 0.0
            views = 0.0
            if places[i] >= 0:
                clicks = _recent_count(rows, places[i], tick, _CLICK, layout, panes)
                views = _recent_count(rows, places[i], tick, _VIEW, layout, panes)
                if has_before:
                    clicks += _recent_count(before, places[i], tick, _CLICK, layout, panes)
                    views += _recent_count(before, places[i], tick, _VIEW, layout, panes)
            rate = (clicks + global_rate * _PRIOR) / (max(views, clicks) + _PRIOR)
            scores[0, i], scores[1, i] = np.float32(clicks), np.float32(rate)

            # The log of a rate is negative, so it is shifted up by the range of the histogram.
            label = np.int64(clicked[i])
            histogram[0, label, _histogram_bin(math.log1p(clicks))] += weights[i]
            histogram[1, label, _histogram_bin(math.log(rate) + BINS / _PER_STEP)] += weights[i]

        # Count the slate only now, so that its clicks do not leak into its own scores.
        for i in range(begin, end):
            _count_impression(rows, _ALL_ITEMS, ticks[i], clicked[i], layout, panes)
            if places[i] >= 0:
                _count_impression(rows, places[i], ticks[i], clicked[i], layout, panes)


@inlined
def _count_impression(
    rows: U32, row: Int, tick: Int, is_clicked: bool, layout: CounterLayout, panes: I64
) -> None:
    at = row * layout.width
    advance_windows(rows, at, tick, layout, panes)
    count_outcome(rows, at, tick, _VIEW, layout, panes)
    if is_clicked:
        count_outcome(rows, at, tick, _CLICK, layout, panes)
