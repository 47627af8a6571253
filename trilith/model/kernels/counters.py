"""Kernels that read and update statistics, such as clicks per item, in stream order.

ps.kernels.counters describes a row. `at` is a row's offset in `rows`, or -1 if the ID has none. A window has two
panes of panes[window] ticks each, whose words alternate: the newest pane, and then the one before it.
Outcome 0 is a view, and outcome 1 is an action.

A tick is TICK_S seconds. Ticks count from 1, and 0 means never. The words of a row that these kernels read are:

    LAST               the tick of the last event
    FIRST, FIRST + 1   the tick of the first event in the newest and in the previous pane of the longest window
    TIMES + outcome    the tick of the outcome's last event
    counts_at + 2 * (window * pairs + pair) + pane    a count, where pane 0 is the newest

A pair is two adjacent words, one for each pane, and each window has `layout.pairs` of them. The first pairs count the
outcomes, so an outcome's number is also that of its pair. PARTS pairs follow for each numeric column. The first COUNT_PARTS hold
its count and the others its sum, in parts of PART_BITS bits, lowest first. Because the panes alternate, the parts of
one number lie two words apart. panes_behind() returns how many panes separate two ticks, or 2 for the tick 0.
"""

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

# The columns of `measures`.
_KEY, _KIND, _OUTCOME, _WINDOW = range(4)


@kernel
def slate_offsets(groups: U64, event_ts_us: I64, slates: I64, ticks: I64) -> Int:
    """Write the start of each slate and the end of the last to `slates`, and return the number written.

    groups: uint64[n], equal within a slate.
    ticks: int64[n], set to each event's tick.
    """
    n = len(groups)
    count = 0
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

    places: int64[n], the counter row of that ID.
    slates: int64[p + 1], slate offsets.
    items: int64[n], 48 bits of each item shown.
    rows: uint32[u * width].
    longest: The longest window in 2-second ticks.
    orders: int64[n], tie-breakers for equal times.
    marks, times, last_orders: int64[u], scratch for the item, tick and sort key of each row's last action.
    lasts: int64[u], scratch for the tick of each row's last event of any kind.
    """
    # Copy each row's last action (item, time and sort key), and the time of its last event.
    for row in range(len(marks)):
        marks[row] = last_acted_item(rows, row * layout.width, layout)
        times[row] = np.int64(load(rows, row * layout.width + TIMES + 1))
        last_orders[row] = sort_key_at(rows, row * layout.width + layout.order_at)
        lasts[row] = np.int64(load(rows, row * layout.width + LAST))

    # Read the whole slate before applying its actions to the copies.
    for slate in range(len(slates) - 1):
        for i in range(slates[slate], slates[slate + 1]):
            row = places[i]
            now = max(ticks[slates[slate]], lasts[row])
            is_recent = panes_behind(now, times[row], longest) <= 1
            out[i] = marks[row] if is_recent else 0
        for i in range(slates[slate], slates[slate + 1]):
            row = places[i]
            lasts[row] = max(lasts[row], ticks[i])
            if acted[i] and is_later_action(ticks[i], orders[i], times[row], last_orders[row]):
                marks[row], times[row], last_orders[row] = items[i], ticks[i], orders[i]


@inlined
def _pane_weights(rows: U32, at: Int, tick: Int, pane: Int) -> tuple[float, float]:
    """Return how much a counter's two latest panes contribute to the window that ends at `tick`.

    The pane that contains `tick` counts fully. The one before it counts by the fraction that the window still
    overlaps. The row's newest pane is that of its last event, so the weights of (newest, previous) are:

        (1, overlap)   if the last event is in the current pane
        (overlap, 0)   if it is in the pane before
        (0, 0)         if it is older, or if there is none
    """
    last = np.int64(load(rows, at + LAST))
    now = max(tick, last) - 1  # counted from 0, so that panes begin at multiples of `pane`
    ticks_into_pane = np.int64(np.uint32(now) % np.uint32(pane))
    behind = now - ticks_into_pane - (last - 1)  # ticks from the last event to the current pane
    overlap: float = 1.0 - ticks_into_pane / pane

    if last == 0 or behind > pane:
        return 0.0, 0.0
    if behind > 0:
        return overlap, 0.0
    return 1.0, overlap


@inlined
def _weighted_count(rows: U32, i: Int, newest: float, before: float) -> float:
    """Return the sum of the two panes at rows[i], weighted by their _pane_weights()."""
    return newest * float(load(rows, i)) + before * float(load(rows, i + 1))


@inlined
def _window_count(
    rows: U32, at: Int, tick: Int, window: Int, outcome: Int, layout: CounterLayout, panes: I64
) -> float:
    """Return how often an outcome, such as a click, occurred in the sliding window ending at time `tick`."""
    newest, before = _pane_weights(rows, at, tick, panes[window])
    i = at + layout.counts_at + 2 * (window * layout.pairs + outcome)
    return _weighted_count(rows, i, newest, before)


@inlined
def _read_split_integer(rows: U32, i: Int) -> Int:
    """Read a non-negative integer that is split across the 32-bit words rows[i] and rows[i + 2]."""
    return np.int64(load(rows, i + 2)) << PART_BITS | np.int64(load(rows, i))


@inlined
def _read_fixed_point_sum(rows: U32, i: Int) -> float:
    """Decode the signed fixed-point sum whose four parts are rows[i], rows[i + 2], rows[i + 4] and rows[i + 6]."""
    low, high = _read_split_integer(rows, i), _read_split_integer(rows, i + 4)
    high_scale = 2.0 ** (2 * PART_BITS)
    unit = 2.0**-FRACTION_BITS
    sign_bit = high >> (2 * PART_BITS - 1)
    if sign_bit == 0:
        return (float(high) * high_scale + float(low)) * unit
    # Negative sums are stored in two's complement.
    all_ones = (np.int64(1) << 2 * PART_BITS) - 1
    return -(float(all_ones - high) * high_scale + float(all_ones - low + 1)) * unit


@inlined
def _count_and_sum(
    rows: U32, at: Int, tick: Int, window: Int, column: Int, layout: CounterLayout, panes: I64
) -> tuple[float, float]:
    """Return the count and sum of a numeric column's values in the sliding window ending at time `tick`."""
    newest, before = _pane_weights(rows, at, tick, panes[window])
    i = at + layout.counts_at + 2 * (window * layout.pairs + layout.outcomes + PARTS * column)
    newest_count = float(_read_split_integer(rows, i))
    previous_count = float(_read_split_integer(rows, i + 1))
    count = newest * newest_count + before * previous_count

    sum_at = i + 2 * COUNT_PARTS
    newest_sum = _read_fixed_point_sum(rows, sum_at)
    previous_sum = _read_fixed_point_sum(rows, sum_at + 1)
    return count, newest * newest_sum + before * previous_sum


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
    """Return when an ID was first seen in the longest window, as a tick, or 0 if it was not."""
    last = np.int64(load(rows, at + LAST))
    first = np.int64(load(rows, at + FIRST))
    behind = panes_behind(max(tick, last), last, longest)
    if behind > 1:
        return np.int64(0)
    first_of_older_pane = np.int64(load(rows, at + FIRST + 1))
    return first_of_older_pane if behind == 0 and first_of_older_pane > 0 else first


@inlined
def _latest_outcome_tick(rows: U32, at: Int, tick: Int, outcome: Int, longest: Int) -> Int:
    """Return when an outcome such as a click last occurred, as a tick, or 0 if not recently."""
    outcome_tick = np.int64(load(rows, at + TIMES + outcome))
    now = max(tick, np.int64(load(rows, at + LAST)))
    return outcome_tick if panes_behind(now, outcome_tick, longest) <= 1 else np.int64(0)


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
        count = 0.0
        total = 0.0
        if at >= 0:
            column = outcome - layout.outcomes
            count, total = _count_and_sum(rows, at, tick, window, column, layout, panes)
        if math.isnan(usual):
            return total / count if count > 0.0 else usual
        return (total + usual * _PRIOR) / (count + _PRIOR)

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

    # Compute the global rates and means, toward which those of each ID are smoothed. A global rate starts
    # from one imaginary outcome in ten views.
    global_at = places[0, begin] * width
    longest = _longest_unsaturated_window(rows, global_at, layout)
    views = _window_count(rows, global_at, tick, longest, 0, layout, panes)
    for outcome in range(1, layout.outcomes):
        value = _window_count(rows, global_at, tick, longest, outcome, layout, panes)
        usual[outcome] = (value + 1.0) / (max(views, value) + 10.0)
    for column in range(layout.numbers):
        count, total = _count_and_sum(
            rows, global_at, tick, layout.windows - 1, column, layout, panes
        )
        usual[layout.outcomes + column] = total / count if count > 0.0 else np.nan

    # Compute the measures in runs [first, last). A run is either adjacent counts and rates (the kinds <= RATE) of one
    # key and window, which share the division in _pane_weights(), or a single measure of another kind.
    first = 0
    while first < len(measures):
        key = measures[first, _KEY]
        kind = measures[first, _KIND]
        window = measures[first, _WINDOW]
        last = first + 1
        while (
            last < len(measures)
            and max(kind, measures[last, _KIND]) <= RATE
            and (measures[last, _KEY] == key and measures[last, _WINDOW] == window)
        ):
            last += 1

        # Fill out[first:last, i] for each example in one of three ways.
        for i in range(begin, end):
            at = places[key, i] * width if places[key, i] >= 0 else -1
            if i > begin and places[key, i] == places[key, i - 1]:
                # Copy the previous example's results, because it has the same ID, as a slate's user does.
                for m in range(first, last):
                    out[m, i] = out[m, i - 1]
            elif kind <= RATE:
                # Compute the run's counts and rates from one window's pairs, of which the first counts the views.
                newest, before = (
                    _pane_weights(rows, at, tick, panes[window]) if at >= 0 else (0.0, 0.0)
                )
                # An ID without a row reads row 0, with weights of zero.
                counts_at = max(at, 0) + layout.counts_at + 2 * window * layout.pairs
                views = _weighted_count(rows, counts_at, newest, before)
                for m in range(first, last):
                    outcome = measures[m, _OUTCOME]
                    value = _weighted_count(rows, counts_at + 2 * outcome, newest, before)
                    is_rate = measures[m, _KIND] == RATE
                    out[m, i] = _approximate_log2(
                        _smoothed_odds(value, views, usual[outcome]) if is_rate else 1.0 + value
                    )
            else:
                # Compute the run's only measure: a MEAN, AGE or SINCE.
                outcome = measures[first, _OUTCOME]
                value = _compute_measure(
                    rows, at, tick, kind, outcome, window, usual[outcome], layout, panes
                )
                out[first, i] = np.float32(value) if kind == MEAN else _approximate_log2(value)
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
    happened: uint8[outcomes, n].
    parts: uint32[n * columns * PARTS], each example's numeric values.
    rows: uint32[u * width], updated in place.
    counted: Like rows but zeroed; gets only the new counts. If it is empty, nothing is counted. For orders
        and items, see last_acted_items().
    measures: int64[m, 4], (key, kind, outcome, window).
    usual: float64[outcomes + columns], scratch.
    out: float32[m, n], a mean, or the _approximate_log2() of 1 + count, of 1 + seconds, or of a rate's odds.
    """
    keys = len(places)
    width = layout.width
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
    """Add the outcomes and numbers of example i to the row at rows[at]. Outcome 1 also sets the last action."""
    advance_windows(rows, at, tick, layout, panes)
    if layout.outcomes > 1 and happened[1, i]:
        record_last_action(rows, at, tick, order, item, layout, panes)
    for outcome in range(layout.outcomes):
        if happened[outcome, i]:
            count_outcome(rows, at, tick, outcome, layout, panes)
    for column in range(layout.numbers):
        parts_at = PARTS * (i * layout.numbers + column)
        add_number(rows, at, tick, column, parts, parts_at, layout, panes)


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
    """Compute the statistics of a request's candidates into the last columns of `out`.

    The n candidates are one slate at time `tick`, and nothing is counted. For places, rows, measures and usual, see
    measure_and_count().

    measured: float32[m, n], scratch for each candidate's value of each measure.
    inputs: int64[k, 2], each model input's row in `measured`, and its transform within the slate (model.kernels.slates).
    ordered: float32[n], scratch for ranking the candidates.
    out: float32[n, any], whose last k columns are written.
    """
    n = places.shape[1]
    _measure_slate(places, 0, n, tick, rows, layout, panes, measures, usual, measured)
    slate_to_inputs(measured, 0, n, inputs, ordered, out, out.shape[1] - len(inputs))
