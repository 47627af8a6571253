"""Windowed counters: their merge rule, and a decoder for inspection and export.

A sliding window is estimated from two panes, the current and the previous one, each as long as the window. Times are
stored as ticks of TICK_S seconds that start at 1, so that 0 means never. Tick t lies in the pane (t - 1) // window.

An outcome is a view or a label. A row consists of these 32-bit words, in order:
- TIMES ticks: that of the last event, and that of the first event in the newer and in the older pane of the longest
  window;
- the last tick of each outcome;
- a mark of the item that the ID last acted on, from `layout.mark_at`;
- `layout.pairs` cells per window, from `layout.counts_at`: one per outcome, then PARTS per summed column. A cell has
  two words, for the newer and the older pane;
- the event sort key, from `layout.order_at`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from functools import cache, cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.ps.merge_rules import MergeRule, as_uint32
from trilith.ps.state.event_order import ORDER_WORDS, TICK_S

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, F64, I64, U32
    from trilith.ps.features import FeatureDescription, Features
    from trilith.ps.kernels.counters import CounterLayout

# These constants are the same as in ps.kernels.counters; a test compares the two.
# The words of a row's last time, and of its newer pane's first time. The older pane's is at FIRST + 1.
LAST = 0
FIRST = 1
TIMES = 3
# A summed column has PARTS cells of PART_BITS bits, lowest first: COUNT_PARTS for its count, and the rest for its sum.
PART_BITS = 30
COUNT_PARTS = 2
PARTS = 6
# Sums are fixed-point numbers with this many bits after the point.
FRACTION_BITS = 40
# The item that the ID last acted on takes this many words, between a row's times and its cells.
_MARK_WORDS = 2
# The largest magnitude that can be added to a sum. Six billion such numbers fit.
LARGEST_NUMBER = 1e14
# In the name of a statistic, one of these words follows the outcome.
_MEASURES = frozenset({"count", "rate", "age", "since", "mean"})
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))


@cache
def _load_add_counters() -> Callable[..., None]:
    from trilith.base.jit.direct import bypass_dispatch
    from trilith.ps.kernels.counters import add_counters

    return bypass_dispatch(add_counters)


@dataclass(frozen=True)
class WindowedCounters(MergeRule):
    """The update rule of a state table that accumulates counts and sums in sliding windows of event time.

    outcomes: The number of counters in each window: one for views, and one for each label.
    numbers: The names of the columns whose values are summed.
    """

    outcomes: int
    windows_s: tuple[int, ...]
    numbers: tuple[str, ...] = ()

    name = "windowed counters"
    is_idempotent = False

    def __post_init__(self) -> None:
        for window_s in self.windows_s:
            if window_s < 10 or window_s % TICK_S:
                raise SpecError(
                    f"the statistics window of {window_s} s is invalid; give an even number of seconds, "
                    "10 or more"
                )

    @property
    def stored_as(self) -> str:
        return f"{self.name} {json.dumps(asdict(self))}"

    @classmethod
    def from_stored(cls, stored: str) -> WindowedCounters | None:
        """Parse counter settings saved in a checkpoint. Return None if they are for another update rule."""
        if not stored.startswith(cls.name):
            return None
        settings = json.loads(stored.removeprefix(cls.name))
        return cls(settings["outcomes"], tuple(settings["windows_s"]), tuple(settings["numbers"]))

    @property
    def width(self) -> int:
        """The number of 32-bit words in a row of counters."""
        cells_per_window = self.outcomes + PARTS * len(self.numbers)
        cell_words = 2 * len(self.windows_s) * cells_per_window
        return TIMES + self.outcomes + _MARK_WORDS + cell_words + ORDER_WORDS

    @cached_property
    def layout(self) -> CounterLayout:
        """The offset of each field within a row of counters, in 32-bit words."""
        from trilith.ps.kernels.counters import counter_layout

        return counter_layout(self.outcomes, len(self.windows_s), len(self.numbers), has_marks=True)

    @cached_property
    def window_ticks(self) -> I64:
        """The length of each sliding window, as a number of two-second time buckets."""
        return np.array(self.windows_s, np.int64) // TICK_S

    def columns_of(self, outcomes: Sequence[int | None]) -> tuple[int | None, ...]:
        """Return the source column of each word of a row that has only these outcomes, in this order.

        outcomes: Indexes of this rule's outcomes. None is a new outcome, whose words have the source None.
        """
        layout = self.layout
        columns: list[int | None] = [*range(TIMES)]
        columns += [None if outcome is None else TIMES + outcome for outcome in outcomes]
        columns += range(layout.mark_at, layout.counts_at)

        summed_cells = range(self.outcomes, layout.pairs)
        cells = [*outcomes, *summed_cells]
        for window in range(layout.windows):
            start = layout.counts_at + 2 * window * layout.pairs
            for cell in cells:
                columns += [None if cell is None else start + 2 * cell + pane for pane in (0, 1)]
        return (*columns, *range(layout.order_at, layout.width))

    def merge(self, rows: F32, updates: F32) -> F32:
        added = as_uint32(as_kernel_input(updates))
        _load_add_counters()(as_uint32(rows), added, self.layout, self.window_ticks)
        return rows

    def last_seen_s(self, rows: F32, now_s: int) -> U32:
        # The shard's clock follows the trained examples, and may lag the counted events.
        last_s: U32 = rows.view(np.uint32)[:, LAST] * np.uint32(TICK_S)
        return np.maximum(last_s, np.uint32(now_s))


@dataclass(frozen=True, slots=True)
class CounterValues:
    """The decoded statistics of n IDs at one event time.

    outcomes: The counted event types: "views", then the label names.
    first_s: First event times, int64[n]. last_s: Last event times, int64[n, outcomes]. -1 means never.
    counts: float64[n, windows, outcomes]. means: float64[n, windows, numbers], NaN if unknown.
    """

    windows_s: tuple[int, ...]
    outcomes: tuple[str, ...]
    numbers: tuple[str, ...]
    first_s: I64
    last_s: I64
    counts: F64
    means: F64

    def describe_row(self, row: int, now_s: int) -> str:
        """Describe one ID's counts, means and age in a line."""
        parts = []
        for outcome, name in enumerate(self.outcomes):
            phrases = (
                f"{round(count):,} in {format_duration(window_s)}"
                for count, window_s in zip(
                    self.counts[row, :, outcome].tolist(), self.windows_s, strict=True
                )
            )
            parts.append(f"{name} {', '.join(phrases)}")

        for column, name in enumerate(self.numbers):
            means = zip(self.means[row, :, column].tolist(), self.windows_s, strict=True)
            known = [
                f"{mean:.4g} in {format_duration(s)}" for mean, s in means if not np.isnan(mean)
            ]
            parts.append(f"mean {name} {', '.join(known) or 'not known'}")

        times_s = {"first seen": int(self.first_s[row]), "last": int(self.last_s[row, 0])}
        ages = [
            f"{event} {_format_duration(now_s - time_s)} ago"
            for event, time_s in times_s.items()
            if time_s >= 0
        ]
        if ages:
            parts.append(", ".join(ages))
        return "; ".join(parts)


def encode_count_and_sum(numbers: F64) -> U32:
    """Encode numbers as a count of 1 and a fixed-point sum, uint32[..., PARTS]. NaN becomes zeros.

    Magnitudes must not exceed LARGEST_NUMBER. Values are rounded to multiples of 2^-40.
    """
    is_present = ~np.isnan(numbers)
    units = np.rint(np.abs(np.where(is_present, numbers, 0.0)) * 2.0**FRACTION_BITS)

    # The sum has 120 bits, so it is computed in two halves that each fit into an int64.
    half_bits = 2 * PART_BITS
    upper = np.floor(units * 2.0**-half_bits)
    low = (units - upper * 2.0**half_bits).astype(np.int64)
    high = upper.astype(np.int64)

    # Negative numbers are stored in two's complement.
    is_negative = numbers < 0
    low = np.where(is_negative, -low, low)
    high = np.where(is_negative, -high, high)
    high += low >> half_bits  # borrow 1 if the low half is negative

    # The first two parts are the count. The mask below cuts each part down to its own bits.
    parts = (
        is_present.astype(np.int64),
        np.zeros_like(low),
        low,
        low >> PART_BITS,
        high,
        high >> PART_BITS,
    )
    return np.stack([(part & ((1 << PART_BITS) - 1)).astype(np.uint32) for part in parts], axis=-1)


def total_counts(rule: WindowedCounters, rows: F32) -> I64:
    """Return undecayed counts, int64[n, windows, outcomes]. They are exact if the stream fits in the window."""
    counts_by_pane = _window_cells(rule, rows.view(np.uint32))[:, :, : rule.outcomes]
    totals: I64 = counts_by_pane.sum(axis=-1, dtype=np.int64)
    return totals


def _window_cells(rule: WindowedCounters, words: U32 | I64) -> I64:
    """Return the counts and sums of each window's two panes, int64[n, windows, cells, 2]."""
    counts_at = TIMES + rule.outcomes + _MARK_WORDS
    order_at = rule.width - ORDER_WORDS
    cells = words[:, counts_at:order_at].astype(np.int64)
    cells_per_window = rule.outcomes + PARTS * len(rule.numbers)
    return cells.reshape(len(words), len(rule.windows_s), cells_per_window, 2)


def decode_counters(
    rule: WindowedCounters, rows: F32, outcomes: tuple[str, ...], now_s: int
) -> CounterValues:
    """Decode rows as of an event time. `outcomes` is the result of outcome_names()."""
    n_outcomes = rule.outcomes
    windows_s = rule.windows_s
    numbers = rule.numbers
    words = np.ascontiguousarray(rows, np.float32).view(np.uint32).astype(np.int64)
    cells = _window_cells(rule, words)
    shares = _pane_shares(words[:, LAST, np.newaxis], rule.window_ticks, now_s)
    counts = (cells[:, :, :n_outcomes] * shares).sum(axis=-1)

    # Take the earliest time that the row stores. Unlike the model's age statistic, it may have left the window.
    older_first_ticks = words[:, FIRST + 1]
    first_ticks = np.where(older_first_ticks > 0, older_first_ticks, words[:, FIRST])
    last_ticks = words[:, TIMES : TIMES + n_outcomes]
    return CounterValues(
        windows_s=windows_s,
        outcomes=outcomes,
        numbers=numbers,
        first_s=_ticks_to_seconds(first_ticks),
        last_s=_ticks_to_seconds(last_ticks),
        counts=counts,
        means=_decode_means(cells[:, :, n_outcomes:], shares),
    )


def _ticks_to_seconds(ticks: I64) -> I64:
    """Return the time at which each tick starts, or -1 for the tick 0, which means never."""
    return np.where(ticks > 0, (ticks - 1) * TICK_S, -1)


def _pane_shares(last_ticks: I64, window_ticks: I64, now_s: int) -> F64:
    """Return the share of each stored pane that is inside its window, float64[n, windows, 1, 2].

    last_ticks: int64[n, 1], the time of each row's last event, which lies in its newer pane.
    """
    # Subtracting 1 from a tick gives the number of ticks since time 0. A row is never read before its last event.
    elapsed = np.maximum(now_s // TICK_S + 1, last_ticks) - 1
    panes_behind = elapsed // window_ticks - (last_ticks - 1) // window_ticks
    # The window covers all of the current pane, and this share of the one before it.
    overlap = 1.0 - (elapsed % window_ticks) / window_ticks

    # If the clock has moved on by one pane, the newer stored pane is now the previous one. After two, neither counts.
    newer = np.select([panes_behind == 0, panes_behind == 1], [1.0, overlap], default=0.0)
    older = np.where(panes_behind == 0, overlap, 0.0)
    return np.stack([newer, older], axis=-1)[:, :, np.newaxis]


def _decode_means(cells: I64, shares: F64) -> F64:
    """Compute means from encoded counts and sums, int64[n, windows, PARTS * numbers, 2]."""
    # The axes are [n, windows, numbers, PARTS, panes]. The sums below remove the parts first, and then the panes.
    parts = cells.reshape(*cells.shape[:2], cells.shape[2] // PARTS, PARTS, 2)
    place_values = 2.0 ** (PART_BITS * np.arange(PARTS))[:, np.newaxis]
    counts = (parts[..., :COUNT_PARTS, :] * place_values[:COUNT_PARTS]).sum(axis=-2)

    # A negative sum is in two's complement, so its value is -1 minus that of its inverted bits.
    sums = parts[..., COUNT_PARTS:, :]
    part_mask = (1 << PART_BITS) - 1
    is_negative = sums[..., -1:, :] > part_mask // 2  # the top bit of the highest part
    unsigned_parts = np.where(is_negative, part_mask - sums, sums)
    units = (unsigned_parts * place_values[: PARTS - COUNT_PARTS]).sum(axis=-2)
    units = np.where(is_negative[..., 0, :], -1.0 - units, units)

    total = (units * shares).sum(axis=-1)
    n = (counts * shares).sum(axis=-1)
    return np.where(n > 0, total * 2.0**-FRACTION_BITS / np.where(n > 0, n, 1.0), np.nan)


def outcome_names(
    rule: WindowedCounters, labels: Sequence[str] | None, features: Features | None
) -> tuple[str, ...]:
    """Return the name of each outcome. The first counts views, and the others count a model's first labels in order.

    labels: The model's labels, or None for a checkpoint of an early release. The names of its statistics then list the
        labels in order, unless `statistics.count` has left some out. In that case, the labels are only numbered.
    """
    counted = rule.outcomes - 1
    if labels is not None and len(labels) >= counted:
        return ("views", *labels[:counted])

    statistics = (each for each in features or () if each.kind == "statistic" and each.in_use)
    named = dict.fromkeys(map(_counted_outcome, statistics))
    labels = [name for name in named if name not in ("", "view")]
    if len(labels) != counted:
        labels = [f"label {number}" for number in range(1, rule.outcomes)]
    return ("views", *labels)


def _counted_outcome(statistic: FeatureDescription) -> str:
    """Return the outcome in a statistic's name, or "" if the name has none or is that of a column's mean.

    A name consists of a key, the outcome and a measure, as in "user & item" + " click" + " rate 1h". The setting `ids`
    gives the key: "a, b" stands for "a & b", and "a, b, after" for the ordered key "a > b". The names come from
    model.features.statistic.Statistic. The first word of _MEASURES ends the outcome, so a label whose own name has such
    a word between spaces, or is one, is cut off there.
    """
    ids = dict(statistic.settings).get("ids", "").split(", ")
    is_ordered = ids[-1] == "after"
    key = " > ".join(ids[:-1]) if is_ordered else " & ".join(ids)

    words = statistic.name.removeprefix(key).split(" ")
    measure_at = next((position for position, word in enumerate(words) if word in _MEASURES), 0)
    if words[measure_at] == "mean":
        return ""
    return " ".join(words[:measure_at]).strip()


def _format_duration(seconds: int) -> str:
    whole = max(seconds, 0)
    size, unit = next(((size, unit) for size, unit in _UNITS if whole >= size), _UNITS[-1])
    return f"{whole // size} {unit}"
