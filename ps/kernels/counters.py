"""Kernels for counter rows, which count an ID's views, clicks and other outcomes in sliding time windows.

Time is measured in *ticks* of two seconds, and tick 0 means never. Each window divides time into *panes*, and keeps
two of them: pane 0 holds the row's last event, and pane 1 is the one before. `panes` (int64[windows]) has the length
of each window's panes in ticks, and the last window is the longest. Outcome 0 means that the ID was seen, and outcome
1 is an *action*. The *mark* is the item of the ID's last action.

A row is words[at:at + width]. Rows are sent to shards as floats, so no 32-bit word may look like NaN or a huge float.

    offset     words                content
    LAST       1                    the tick of the last event
    FIRST      2                    the tick of the first event in panes 0 and 1 of the longest window
    TIMES      outcomes             the last tick of each outcome
    mark_at    2                    the low and the high 24 bits of the mark
    counts_at  2 * pairs * windows  the counts
    order_at   ORDER_WORDS or 0     the order of the last action within its tick (ps.state.event_order)

The counts are *pairs* of adjacent words, for pane 0 and pane 1, so a count is at
counts_at + 2 * (window * pairs + pair) + pane. Each window has one pair per outcome, and then PARTS pairs per numeric
column. Those hold the column's count and then its sum, in 30-bit parts, lowest first
(ps.state.counters.encode_count_and_sum). The sum is a signed 120-bit integer in units of 2^-40, enough for six billion
values of 1e14.

Events older than two panes of the longest window are dropped. The contents of a row do not depend on the order of its
events, so rows from different workers can be added.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from trilith.base.arrays import I64, U32, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.event_order import (
    ORDER_WORDS,
    last_preceding_key,
    sort_key_at,
    write_sort_key,
)
from trilith.ps.kernels.intrinsics import load, store

TICK_S = 2
# The offsets of the ticks in a row.
LAST = 0  # of the last event
FIRST = 1  # of the first event in the current pane of the longest window, then in the previous pane
TIMES = 3  # of the last event of each outcome
_LAST_ACTION = TIMES + 1  # of the last event of outcome 1
# Later times (after 2061) are clamped to this tick. As a float, a larger one would be too large for a push.
MOST_TICK = 1_450_000_000
_NONE = np.uint32(0)
_ONE = np.uint32(1)
# Counters saturate here, where their bits are still a float that a push accepts.
MOST_COUNT = np.uint32(1 << 30)
PART_BITS = 30
# Sums are fixed-point numbers with this many fractional bits.
FRACTION_BITS = 40
# The number of parts in a count, and in a count and a sum together.
COUNT_PARTS, PARTS = 2, 6
_PART = (1 << PART_BITS) - 1


class CounterLayout(NamedTuple):
    """The offsets of the fields in a counter row, which holds one ID's recent event counts.

    `outcomes` counts the event types, including views, and `numbers` the summed numeric columns. `pairs` is
    the number of pairs of words per window. `order_at` is 0 if the row stores no last action.
    """

    outcomes: int
    windows: int
    numbers: int
    pairs: int
    mark_at: int
    counts_at: int
    order_at: int
    width: int


def counter_layout(
    outcomes: int, windows: int, numbers: int = 0, *, has_marks: bool = False
) -> CounterLayout:
    """Return the counter row layout for the given numbers of outcomes, windows and numeric columns."""
    mark_at = TIMES + outcomes
    counts_at = mark_at + 2
    pairs = outcomes + PARTS * numbers
    end = counts_at + 2 * pairs * windows
    order, width = (end, end + ORDER_WORDS) if has_marks else (0, end)
    return CounterLayout(outcomes, windows, numbers, pairs, mark_at, counts_at, order, width)


@inlined
def panes_behind(tick: Int, before: Int, pane: Int) -> Int:
    """Return how many panes of length `pane` the tick `before` lies behind the later `tick`.

    A pane holds the ticks k * pane + 1 to (k + 1) * pane. A result of 0 or 1 is the pane in which a row whose last
    event is at `tick` counts `before`, and more means too old. If only `before` is 0 (never), the result is 2.
    """
    if tick == before:
        return np.int64(0)
    if before == 0:
        return np.int64(2)
    # 32-bit division takes half as long as 64-bit division.
    return np.int64(np.uint32(tick - 1) // np.uint32(pane)) - np.int64(
        np.uint32(before - 1) // np.uint32(pane)
    )


@inlined
def last_acted_item(words: U32, at: Int, layout: CounterLayout) -> Int:
    """Return the 48-bit ID of the last item acted on (such as clicked) that a counter row records, or 0."""
    low = np.int64(load(words, at + layout.mark_at))
    return np.int64(load(words, at + layout.mark_at + 1)) << 24 | low


@inlined
def _set_last_acted_item(words: U32, at: Int, mark: Int, order: Int, layout: CounterLayout) -> None:
    """Store the last item acted on in a counter row, with the tie-breaking order of that action."""
    if layout.order_at > 0:
        store(words, at + layout.mark_at, np.uint32(mark & 0xFFFFFF))
        store(words, at + layout.mark_at + 1, np.uint32(mark >> 24))
        write_sort_key(words, at + layout.order_at, order)


@inlined
def is_later_action(tick: Int, order: Int, last_tick: Int, last_order: Int) -> bool:
    """Return whether a new action is later than the last recorded action. The new action wins ties."""
    return bool(tick > last_tick or (tick == last_tick and last_preceding_key(order) >= last_order))


@inlined
def advance_windows(words: U32, at: Int, tick: Int, layout: CounterLayout, panes: I64) -> None:
    """Slide a counter row's windows forward to time `tick`. `panes` has each window's time bucket length."""
    last = np.int64(load(words, at + LAST))
    if tick <= last:
        return
    store(words, at + LAST, np.uint32(tick))
    if last == 0:
        return

    # After one pane, the current counts become the previous counts. After more, both are cleared.
    for window in range(layout.windows):
        behind = panes_behind(tick, last, panes[window])
        if behind > 0:
            begin = at + layout.counts_at + 2 * window * layout.pairs
            for i in range(begin, begin + 2 * layout.pairs, 2):
                store(words, i + 1, load(words, i) if behind == 1 else _NONE)
                store(words, i, _NONE)

    # Shift the first ticks likewise, and forget the outcomes that have left the longest window.
    longest = panes[layout.windows - 1]
    behind = panes_behind(tick, last, longest)
    if behind > 0:
        store(words, at + FIRST + 1, load(words, at + FIRST) if behind == 1 else _NONE)
        store(words, at + FIRST, _NONE)
        for i in range(at + TIMES, at + TIMES + layout.outcomes):
            if panes_behind(tick, np.int64(load(words, i)), longest) > 1:
                store(words, i, _NONE)
                if i == at + _LAST_ACTION:  # forget the mark together with its action
                    _set_last_acted_item(words, at, 0, 0, layout)


@inlined
def count_outcome(
    words: U32, at: Int, tick: Int, outcome: Int, layout: CounterLayout, panes: I64
) -> None:
    """Count one outcome, such as a click, at time `tick`. Call advance_windows() first to slide the windows forward."""
    last = np.int64(load(words, at + LAST))
    for window in range(layout.windows):
        behind = panes_behind(last, tick, panes[window])
        if behind <= 1:
            i = at + layout.counts_at + 2 * (window * layout.pairs + outcome) + behind
            store(words, i, np.uint32(min(load(words, i) + _ONE, MOST_COUNT)))

    # Record the event's time, unless it is too old for the longest window.
    behind = panes_behind(last, tick, panes[layout.windows - 1])
    if behind <= 1:
        _record_first_tick(words, at + FIRST + behind, tick)
        i = at + TIMES + outcome
        store(words, i, np.uint32(max(np.int64(load(words, i)), tick)))


@inlined
def add_number(
    words: U32,
    at: Int,
    tick: Int,
    column: Int,
    parts: U32,
    i: Int,
    layout: CounterLayout,
    panes: I64,
) -> None:
    """Add one value, encoded in parts[i:i + PARTS], to a numeric column's count and sum. Call advance_windows() first."""
    last = np.int64(load(words, at + LAST))
    for window in range(layout.windows):
        behind = panes_behind(last, tick, panes[window])
        if behind <= 1:
            pair = window * layout.pairs + layout.outcomes + PARTS * column
            _add_multiword_sums(words, at + layout.counts_at + 2 * pair + behind, parts, i, 1)


@inlined
def _add_multiword_sums(words: U32, i: Int, more: U32, j: Int, step: Int) -> None:
    """Add the multi-word count and sum at more[j::step] to the count and sum at words[i::2], with carries."""
    carry = np.int64(0)
    for part in range(PARTS):
        if part == COUNT_PARTS:  # the sum starts here, and takes no carry from the count
            carry = np.int64(0)
        total = carry + np.int64(load(words, i + 2 * part)) + np.int64(load(more, j + step * part))
        store(words, i + 2 * part, np.uint32(total & _PART))
        carry = total >> PART_BITS


@inlined
def _record_first_tick(words: U32, i: Int, tick: Int) -> None:
    """Store the time `tick` in words[i] if that word is unset or holds a later time."""
    first = np.int64(load(words, i))
    if tick > 0 and (first == 0 or tick < first):
        store(words, i, np.uint32(tick))


@inlined
def record_last_action(
    words: U32, at: Int, tick: Int, order: Int, mark: Int, layout: CounterLayout, panes: I64
) -> None:
    """Store `mark` as the last item acted on if this action is newest. Call between advance_windows() and count_outcome()."""
    last = np.int64(load(words, at + LAST))
    last_action_tick = np.int64(load(words, at + _LAST_ACTION))
    if panes_behind(last, tick, panes[layout.windows - 1]) <= 1:
        if is_later_action(tick, order, last_action_tick, sort_key_at(words, at + layout.order_at)):
            _set_last_acted_item(words, at, mark, order, layout)


@with_signature()
@with_signature(read_only="more")
@kernel
def add_counters(rows: U32, more: U32, layout: CounterLayout, panes: I64) -> None:
    """Add the counter rows in `more` to `rows` in place. Both are uint32[n * width]."""
    for at in range(0, rows.shape[0], layout.width):
        added_last = np.int64(load(more, at + LAST))
        if added_last == 0:
            continue

        advance_windows(rows, at, added_last, layout, panes)
        merged_last = np.int64(load(rows, at + LAST))
        longest = panes[layout.windows - 1]

        # Keep the later of the two last actions.
        if layout.outcomes > 1 and layout.order_at > 0:
            action_tick = np.int64(load(more, at + _LAST_ACTION))
            if action_tick > 0:
                order = sort_key_at(more, at + layout.order_at)
                record_last_action(
                    rows, at, action_tick, order, last_acted_item(more, at, layout), layout, panes
                )

        # Keep each outcome's later tick, and each pane's earlier first tick.
        for i in range(at + TIMES, at + TIMES + layout.outcomes):
            if panes_behind(merged_last, np.int64(load(more, i)), longest) <= 1:
                store(rows, i, max(load(rows, i), load(more, i)))
        behind = panes_behind(merged_last, added_last, longest)
        for pane in range(2):
            if behind + pane <= 1:
                _record_first_tick(
                    rows, at + FIRST + behind + pane, np.int64(load(more, at + FIRST + pane))
                )

        # Add the counts, then the numeric sums. Pane p of `more` is pane p + behind of `rows`.
        for window in range(layout.windows):
            behind = panes_behind(merged_last, added_last, panes[window])
            outcomes_at = at + layout.counts_at + 2 * window * layout.pairs
            numbers_at = outcomes_at + 2 * layout.outcomes
            for i in range(outcomes_at, numbers_at, 2):
                for pane in range(2):
                    if behind + pane <= 1:
                        target = i + behind + pane
                        total = load(rows, target) + load(more, i + pane)
                        store(rows, target, np.uint32(min(total, MOST_COUNT)))
            for i in range(numbers_at, outcomes_at + 2 * layout.pairs, 2 * PARTS):
                for pane in range(2):
                    if behind + pane <= 1:
                        _add_multiword_sums(rows, i + behind + pane, more, i + pane, 2)
