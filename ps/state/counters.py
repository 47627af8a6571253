"""Windowed counters: their merge rule, and a decoder for inspection and export.

A sliding window is estimated from two panes, the current and the previous one, each as long as the window. Times are
stored as ticks that start at 1, so that 0 means never.

An outcome is a view or a label. A row consists of these 32-bit words, in order:
- TIMES ticks, and then the last tick of each outcome;
- the mark of the last item, from `layout.mark_at`;
- `layout.pairs` cells per window, from `layout.counts_at`: one per outcome, then PARTS per summed column. A cell has
  two words, for the newer and the older pane;
- the event sort key, from `layout.order_at`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.ps.merge_rules import MergeRule, as_uint32
from trilith.ps.state.event_order import ORDER_WORDS, TICK_S
from trilith.ps.state.legacy import parse_counter_settings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, F64, I64, U32
    from trilith.ps.features import Features
    from trilith.ps.kernels.counters import CounterLayout

# The same as in ps.kernels.counters; a test compares the two.
# A row starts with the last time, the first times of the two panes, and the last time of each outcome.
LAST = 0
FIRST = 1
TIMES = 3
# A summed column has PARTS words of PART_BITS bits, lowest first: COUNT_PARTS for its count, and the rest for its sum.
PART_BITS = 30
COUNT_PARTS = 2
PARTS = 6
# Sums are fixed-point numbers with this many bits after the point.
FRACTION_BITS = 40
# The item that the ID last acted on takes this many words, between a row's times and its cells.
_MARK_WORDS = 2
# The largest magnitude that can be added to a sum. Six billion such numbers fit.
LARGEST_NUMBER = 1e14
_MEASURES = frozenset({"count", "rate", "age", "since", "mean"})
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))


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
        if stored.startswith(cls.name):
            settings = json.loads(stored.removeprefix(cls.name))
        else:
            settings = parse_counter_settings(stored)
        if settings is None:
            return None
        return cls(settings["outcomes"], tuple(settings["windows_s"]), tuple(settings["numbers"]))

    @property
    def width(self) -> int:
        """The number of 32-bit words in a row of counters."""
        cells = 2 * len(self.windows_s) * (self.outcomes + PARTS * len(self.numbers))
        return TIMES + self.outcomes + _MARK_WORDS + cells + ORDER_WORDS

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
        """Return the columns that form a row with only these outcomes, in this order. None is a new outcome."""
        layout = self.layout
        columns: list[int | None] = [*range(TIMES)]
        columns += [None if outcome is None else TIMES + outcome for outcome in outcomes]
        columns += range(layout.mark_at, layout.counts_at)

        cells = [*outcomes, *range(self.outcomes, layout.pairs)]
        for window in range(layout.windows):
            start = layout.counts_at + 2 * window * layout.pairs
            for cell in cells:
                columns += [None if cell is None else start + 2 * cell + pane for pane in (0, 1)]
        return (*columns, *range(layout.order_at, layout.width))

    def merge(self, rows: F32, updates: F32) -> F32:
        from trilith.ps.kernels.counters import add_counters

        add_counters(
            as_uint32(rows),
            as_uint32(np.ascontiguousarray(updates)),
            self.layout,
            self.window_ticks,
        )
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

        first = int(self.first_s[row])
        last = int(self.last_s[row, 0])
        parts.append(
            f"first seen {_format_duration(now_s - first)} ago, last {_format_duration(now_s - last)} ago"
        )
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
    totals: I64 = _window_cells(rule, rows.view(np.uint32))[:, :, : rule.outcomes].sum(
        axis=-1, dtype=np.int64
    )
    return totals


def _window_cells(rule: WindowedCounters, words: U32 | I64) -> I64:
    """Return the counts and sums of each window's two panes, int64[n, windows, cells, 2]."""
    cells = words[:, TIMES + rule.outcomes + _MARK_WORDS : rule.width - ORDER_WORDS].astype(
        np.int64
    )
    pairs = rule.outcomes + PARTS * len(rule.numbers)
    return cells.reshape(len(words), len(rule.windows_s), pairs, 2)


def decode_counters(
    rule: WindowedCounters, rows: F32, features: Features | None, now_s: int
) -> CounterValues:
    """Decode rows as of an event time. The stored `features` provide the label names."""
    n_outcomes = rule.outcomes
    windows_s = rule.windows_s
    numbers = rule.numbers
    words = np.ascontiguousarray(rows, np.float32).view(np.uint32).astype(np.int64)
    cells = _window_cells(rule, words)
    shares = _pane_shares(words[:, LAST, np.newaxis], rule.window_ticks, now_s)
    counts = (cells[:, :, :n_outcomes] * shares).sum(axis=-1)

    # Prefer the first time of the previous pane, if that pane has one.
    first = np.where(words[:, FIRST + 1] > 0, words[:, FIRST + 1], words[:, FIRST])
    times = words[:, TIMES : TIMES + n_outcomes]
    return CounterValues(
        windows_s=windows_s,
        outcomes=_outcome_names(features or (), n_outcomes),
        numbers=numbers,
        first_s=np.where(first > 0, (first - 1) * TICK_S, -1),
        last_s=np.where(times > 0, (times - 1) * TICK_S, -1),
        counts=counts,
        means=_decode_means(cells[:, :, n_outcomes:], shares),
    )


def _pane_shares(last_ticks: I64, window_ticks: I64, now_s: int) -> F64:
    """Return the share of each stored pane that is inside its window, float64[n, windows, 1, 2].

    last_ticks: int64[n, 1], the time of each row's last event, which lies in its newer pane.
    """
    tick = np.maximum(now_s // TICK_S + 1, last_ticks)
    panes_behind = (tick - 1) // window_ticks - (last_ticks - 1) // window_ticks
    # The window covers all of the current pane, and this share of the one before it.
    overlap = 1.0 - (tick - 1) % window_ticks / window_ticks

    # If the clock has moved on by one pane, the newer stored pane is now the previous one. After two, neither counts.
    newer = np.select([panes_behind == 0, panes_behind == 1], [1.0, overlap], default=0.0)
    older = np.where(panes_behind == 0, overlap, 0.0)
    return np.stack([newer, older], axis=-1)[:, :, np.newaxis]


def _decode_means(cells: I64, shares: F64) -> F64:
    """Compute means from encoded counts and sums, int64[n, windows, PARTS * numbers, 2]."""
    # The axes are [n, windows, numbers, PARTS, panes]. The sums below remove the parts first, and then the panes.
    parts = cells.reshape(*cells.shape[:2], -1, PARTS, 2)
    place_values = 2.0 ** (PART_BITS * np.arange(PARTS))[:, np.newaxis]
    counts = (parts[..., :COUNT_PARTS, :] * place_values[:COUNT_PARTS]).sum(axis=-2)

    # A negative sum is in two's complement, so its value is -1 minus that of its inverted bits.
    sums = parts[..., COUNT_PARTS:, :]
    part_mask = (1 << PART_BITS) - 1
    is_negative = sums[..., -1:, :] > part_mask // 2
    units = (
        np.where(is_negative, part_mask - sums, sums) * place_values[: PARTS - COUNT_PARTS]
    ).sum(axis=-2)
    units = np.where(is_negative[..., 0, :], -1.0 - units, units)

    total = (units * shares).sum(axis=-1)
    n = (counts * shares).sum(axis=-1)
    return np.where(n > 0, total * 2.0**-FRACTION_BITS / np.where(n > 0, n, 1.0), np.nan)


def _outcome_names(features: Features, count: int) -> tuple[str, ...]:
    """Recover the outcome names from input names such as "item click rate 1h rank"."""
    names = ["views"]
    for feature in features:
        if feature.kind != "statistic":
            continue

        # A name consists of the key ("a & b", or "a > b" if it is ordered), the outcome and the measure.
        *ids, last = dict(feature.settings).get("ids", "").split(", ")
        is_after = last == "after"
        key = " > ".join(ids) if is_after else " & ".join([*ids, last])
        words = feature.name.removeprefix(key).split(" ")
        measure = next((position for position, word in enumerate(words) if word in _MEASURES), 0)
        if words[measure] == "mean":
            continue
        outcome = " ".join(words[:measure]).strip()
        if outcome not in ("", "view", *names):
            names.append(outcome)

    placeholders = (f"label {number}" for number in range(len(names), count))
    return tuple([*names, *placeholders][:count])


def _format_duration(seconds: int) -> str:
    whole = max(seconds, 0)
    size, unit = next(((size, unit) for size, unit in _UNITS if whole >= size), _UNITS[-1])
    return f"{whole // size} {unit}"
