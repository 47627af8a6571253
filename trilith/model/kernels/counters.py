"""Kernels that read and update statistics, such as clicks per item, in stream order."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I64, U8, U32, U64, Int
from trilith.base.jit.decorators import gil_kernel, inlined, kernel, with_signature
from trilith.model.kernels.slates import slate_to_inputs
from trilith.ps.kernels.counters import (
    COUNT_PARTS,
    FIRST,
    FRACTION_BITS,
    LAST,
    MOST_COUNT,
    MOST_TICK,
    PART_BITS,
    PARTS,
    TICK_S,
    TIMES,
    CounterLayout,
    add_number,
    advance_windows,
    count_outcome,
    is_later_action,
    last_acted_item,
    panes_behind,
    record_last_action,
)
from trilith.ps.kernels.event_order import sort_key_at
from trilith.ps.kernels.intrinsics import load

# The kinds of statistic.
COUNT, RATE, AGE, SINCE, MEAN = 0, 1, 2, 3, 4
# The elapsed time reported for an event that never happened: about half a year.
NEVER_S = float(1 << 24)
# Smoothing: the global rate or mean counts as this many observations of each ID.
_PRIOR = 10.0


@kernel
def slate_offsets(groups: U64, event_ts_us: I64, slates: I64, ticks: I64) -> Int:
    """Write the start of each slate and the end of the last to `slates`, and return the number written.

    groups: uint64[n], equal within a slate. ticks: int64[n], set to each event's 2-second time bucket.
    """
    n, count = len(groups), 0
    for i in range(n):
        if i == 0 or groups[i] != groups[i - 1]:
            slates[count] = i
            count += 1
        ticks[i] = min(max(event_ts_us[i] // (1_000_000 * TICK_S) + 1, 1), MOST_TICK)
    slates[count] = n
    return count + 1


@kernel
def last_acted_items(
    places: I64,
    slates: I64,
    ticks: I64,
    orders: I64,
    acted: U8,
    items: I64,
    rows: U32,
    layout: CounterLayout,
    longest: Int,
    marks: I64,
    times: I64,
    last_orders: I64,
    lasts: I64,
    out: I64,
) -> None:
    """Set out[i] to the last item that example i's ID (such as a user) acted on before its slate, or to 0.

    places: int64[n], the counter row of that ID. slates: int64[p + 1], slate offsets. items: int64[n], 48
        bits of each item shown. rows: uint32[u * width]. longest: The longest window in 2-second ticks.
        orders: int64[n], tie-breakers for equal times. marks, times, last_orders, lasts: int64[u], scratch.
    """
    for row in range(len(marks)):
        marks[row] = last_acted_item(rows, row * layout.width, layout)
        times[row] = np.int64(load(rows, row * layout.width + TIMES + 1))
        last_orders[row] = sort_key_at(rows, row * layout.width + layout.order_at)
        lasts[row] = np.int64(load(rows, row * layout.width + LAST))
    for slate in range(len(slates) - 1):
        for i in range(slates[slate], slates[slate + 1]):
            row = places[i]
            is_known = panes_behind(max(ticks[slates[slate]], lasts[row]), times[row], longest) <= 1
            out[i] = marks[row] if is_known else 0
        for i in range(slates[slate], slates[slate + 1]):
            row = places[i]
            lasts[row] = max(lasts[row], ticks[i])
            if acted[i] and is_later_action(ticks[i], orders[i], times[row], last_orders[row]):
                marks[row], times[row], last_orders[row] = items[i], ticks[i], orders[i]


@inlined
def _bucket_weights(rows: U32, at: Int, tick: Int, pane: Int) -> tuple[float, float]:
    """Return how much a counter's two latest time buckets contribute to the window that ends at `tick`."""
    last = np.int64(load(rows, at + LAST))
    now = max(tick, last) - 1
    into = np.int64(np.uint32(now) % np.uint32(pane))
    behind = now - into - (last - 1)  # ticks from the last event to the current pane
    left: float = 1.0 - into / pane
    if last == 0 or behind > pane:
        return 0.0, 0.0
    if behind > 0:
        return left, 0.0
    return 1.0, left


@inlined
def _weighted_count(rows: U32, i: Int, newest: float, before: float) -> float:
    """Return the sum of the two time buckets at rows[i], weighted by their _bucket_weights()."""
    return newest * float(load(rows, i)) + before * float(load(rows, i + 1))


@inlined
def _window_count(
    rows: U32, at: Int, tick: Int, window: Int, outcome: Int, layout: CounterLayout, panes: I64
) -> float:
    """Return how often an outcome, such as a click, occurred in the sliding window ending at time `tick`."""
    newest, before = _bucket_weights(rows, at, tick, panes[window])
    i = at + layout.counts_at + 2 * (window * layout.pairs + outcome)
    return _weighted_count(rows, i, newest, before)


@inlined
def _read_split_integer(rows: U32, i: Int) -> Int:
    """Read a non-negative integer that is split across the 32-bit words rows[i] and rows[i + 2]."""
    return np.int64(load(rows, i + 2)) << PART_BITS | np.int64(load(rows, i))


@inlined
def _read_fixed_point_sum(rows: U32, i: Int) -> float:
    """Decode the signed fixed-point sum that is stored in four words from rows[i] on."""
    low, high = _read_split_integer(rows, i), _read_split_integer(rows, i + 4)
    half, unit = 2.0 ** (2 * PART_BITS), 2.0**-FRACTION_BITS
    if high >> (2 * PART_BITS - 1) == 0:
        return (float(high) * half + float(low)) * unit
    # Negative sums are stored in two's complement.
    most = (np.int64(1) << 2 * PART_BITS) - 1
    return -(float(most - high) * half + float(most - low + 1)) * unit


@inlined
def _count_and_sum(
    rows: U32, at: Int, tick: Int, window: Int, column: Int, layout: CounterLayout, panes: I64
) -> tuple[float, float]:
    """Return the count and sum of a numeric column's values in the sliding window ending at time `tick`."""
    newest, before = _bucket_weights(rows, at, tick, panes[window])
    i = at + layout.counts_at + 2 * (window * layout.pairs + layout.outcomes + PARTS * column)
    many = newest * float(_read_split_integer(rows, i)) + before * float(
        _read_split_integer(rows, i + 1)
    )
    i += 2 * COUNT_PARTS
    return many, newest * _read_fixed_point_sum(rows, i) + before * _read_fixed_point_sum(
        rows, i + 1
    )


@inlined
def _longest_unsaturated_window(rows: U32, at: Int, layout: CounterLayout) -> Int:
    """Return the longest time window whose view count is below the counter's limit of about one billion."""
    window = layout.windows - 1
    while window > 0:
        i = at + layout.counts_at + 2 * window * layout.pairs
        if max(load(rows, i), load(rows, i + 1)) < MOST_COUNT:
            break
        window -= 1
    return window


@inlined
def _first_seen_tick(rows: U32, at: Int, tick: Int, longest: Int) -> Int:
    """Return when an ID was first seen in the longest window, in 2-second units, or 0 if it was not."""
    last, first = np.int64(load(rows, at + LAST)), np.int64(load(rows, at + FIRST))
    behind = panes_behind(max(tick, last), last, longest)
    if behind > 1:
        return np.int64(0)
    before = np.int64(load(rows, at + FIRST + 1))
    return before if behind == 0 and before > 0 else first


@inlined
def _latest_outcome_tick(rows: U32, at: Int, tick: Int, outcome: Int, longest: Int) -> Int:
    """Return when an outcome such as a click last occurred, in 2-second units, or 0 if not recently."""
    before = np.int64(load(rows, at + TIMES + outcome))
    now = max(tick, np.int64(load(rows, at + LAST)))
    return before if panes_behind(now, before, longest) <= 1 else np.int64(0)


@inlined
def _seconds_since(tick: Int, before: Int) -> float:
    """Return 1 plus the seconds between two times that are given in 2-second ticks, capped at NEVER_S."""
    if before == 0:
        return NEVER_S
    return min(1.0 + float(max(tick - before, 0) * TICK_S), NEVER_S)


@inlined
def _compute_measure(
    rows: U32,
    at: Int,
    tick: Int,
    kind: Int,
    outcome: Int,
    window: Int,
    usual: float,
    layout: CounterLayout,
    panes: I64,
) -> float:
    """Compute a MEAN, AGE or SINCE for one ID. Only a MEAN can be <= 0.

    `usual` is the global mean, or NaN. For MEAN, `outcome` is layout.outcomes plus the column index.
    """
    longest = panes[layout.windows - 1]
    if kind == MEAN:
        many, total = 0.0, 0.0
        if at >= 0:
            column = outcome - layout.outcomes
            many, total = _count_and_sum(rows, at, tick, window, column, layout, panes)
        if math.isnan(usual):
            return total / many if many > 0.0 else usual
        return (total + usual * _PRIOR) / (many + _PRIOR)
    if kind == AGE:
        return _seconds_since(tick, _first_seen_tick(rows, at, tick, longest) if at >= 0 else 0)
    return _seconds_since(
        tick, _latest_outcome_tick(rows, at, tick, outcome, longest) if at >= 0 else 0
    )


@inlined
def _smoothed_odds(found: float, views: float, usual: float) -> float:
    """Return the odds of an outcome per view, smoothed toward the global rate `usual`."""
    return (found + usual * _PRIOR) / (max(views - found, 0.0) + (1.0 - usual) * _PRIOR)


@inlined
def _approximate_log2(value: float) -> np.float32:
    """Approximate log2(value) + 127 for a positive value, linearly between powers of two.

    This only reinterprets the float's bits, so it is very cheap and identical on every machine.
    """
    bits = np.float32(value).view(np.int32)
    return np.float32(float(bits) * 2.0**-23)


@inlined
def _measure_slate(
    places: I64,
    begin: Int,
    end: Int,
    tick: Int,
    rows: U32,
    layout: CounterLayout,
    panes: I64,
    measures: I64,
    usual: F64,
    out: F32,
) -> None:
    """Compute the statistics of the items in a slate from earlier events only; see measure_and_count()."""
    width = layout.width
    whole = places[0, begin] * width
    longest = _longest_unsaturated_window(rows, whole, layout)
    views = _window_count(rows, whole, tick, longest, 0, layout, panes)
    for outcome in range(1, layout.outcomes):
        found = _window_count(rows, whole, tick, longest, outcome, layout, panes)
        usual[outcome] = (found + 1.0) / (max(views, found) + 10.0)
    for column in range(layout.numbers):
        many, total = _count_and_sum(rows, whole, tick, layout.windows - 1, column, layout, panes)
        usual[layout.outcomes + column] = total / many if many > 0.0 else np.nan
    first = 0
    while first < len(measures):
        key, kind, window, last = (
            measures[first, 0],
            measures[first, 1],
            measures[first, 3],
            first + 1,
        )
        # Adjacent counts and rates of one window share the expensive part, a division.
        while (
            last < len(measures)
            and max(kind, measures[last, 1]) <= RATE
            and (measures[last, 0] == key and measures[last, 3] == window)
        ):
            last += 1
        for i in range(begin, end):
            at = places[key, i] * width if places[key, i] >= 0 else -1
            if i > begin and places[key, i] == places[key, i - 1]:
                for m in range(first, last):
                    out[m, i] = out[m, i - 1]
            elif kind <= RATE:
                newest, before = (
                    _bucket_weights(rows, at, tick, panes[window]) if at >= 0 else (0.0, 0.0)
                )
                counts = max(at, 0) + layout.counts_at + 2 * window * layout.pairs
                views = _weighted_count(rows, counts, newest, before)
                for m in range(first, last):
                    outcome = measures[m, 2]
                    found = _weighted_count(rows, counts + 2 * outcome, newest, before)
                    is_rate = measures[m, 1] == RATE
                    out[m, i] = _approximate_log2(
                        _smoothed_odds(found, views, usual[outcome]) if is_rate else 1.0 + found
                    )
            else:
                outcome = measures[first, 2]
                found = _compute_measure(
                    rows, at, tick, kind, outcome, window, usual[outcome], layout, panes
                )
                out[first, i] = np.float32(found) if kind == MEAN else _approximate_log2(found)
        first = last


@with_signature(matrices="places happened measures out")
@kernel
def measure_and_count(
    places: I64,
    slates: I64,
    ticks: I64,
    orders: I64,
    happened: U8,
    parts: U32,
    items: I64,
    rows: U32,
    counted: U32,
    layout: CounterLayout,
    panes: I64,
    measures: I64,
    usual: F64,
    out: F32,
) -> None:
    """Compute each slate's statistics from earlier events, then count the slate's own events.

    places: int64[keys, n], the row of each example's IDs, or -1. Key 0 is the global row of all examples.
    happened: uint8[outcomes, n]. parts: uint32[n * columns * PARTS], each example's numeric values.
    rows: uint32[u * width], updated in place. counted: Like rows but zeroed; gets only the new counts. If it
        is empty, nothing is counted. For orders and items, see last_acted_items().
    measures: int64[m, 4], (key, kind, outcome, window). usual: float64[outcomes + columns], scratch.
    out: float32[m, n], log(1 + count), log(1 + seconds), the log odds of a rate, or a mean.
    """
    keys, width = len(places), layout.width
    for slate in range(len(slates) - 1):
        begin, end = slates[slate], slates[slate + 1]
        if begin == end:
            continue
        tick = ticks[begin]
        _measure_slate(places, begin, end, tick, rows, layout, panes, measures, usual, out)
        if len(counted) == 0:
            continue
        for key in range(keys):
            for i in range(begin, end):
                if places[key, i] >= 0:
                    at = places[key, i] * width
                    _record_event(
                        rows, at, ticks[i], orders[i], happened, parts, items[i], i, layout, panes
                    )
                    _record_event(
                        counted,
                        at,
                        ticks[i],
                        orders[i],
                        happened,
                        parts,
                        items[i],
                        i,
                        layout,
                        panes,
                    )


@inlined
def _record_event(
    rows: U32,
    at: Int,
    tick: Int,
    order: Int,
    happened: U8,
    parts: U32,
    item: Int,
    i: Int,
    layout: CounterLayout,
    panes: I64,
) -> None:
    advance_windows(rows, at, tick, layout, panes)
    if layout.outcomes > 1 and happened[1, i]:
        record_last_action(rows, at, tick, order, item, layout, panes)
    for outcome in range(layout.outcomes):
        if happened[outcome, i]:
            count_outcome(rows, at, tick, outcome, layout, panes)
    for column in range(layout.numbers):
        own = PARTS * (i * layout.numbers + column)
        add_number(rows, at, tick, column, parts, own, layout, panes)


@with_signature(matrices="places measures measured inputs out")
@gil_kernel
def compute_request_statistics(
    places: I64,
    tick: Int,
    rows: U32,
    layout: CounterLayout,
    panes: I64,
    measures: I64,
    usual: F64,
    measured: F32,
    inputs: I64,
    ordered: F32,
    out: F32,
) -> None:
    """Compute the statistics of a request's candidates into the last columns of `out`."""
    n = places.shape[1]
    _measure_slate(places, 0, n, tick, rows, layout, panes, measures, usual, measured)
    slate_to_inputs(measured, 0, n, inputs, ordered, out, out.shape[1] - len(inputs))
