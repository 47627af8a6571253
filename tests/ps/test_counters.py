"""Rows of tallies equal a list of events, and add up like it."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import reduce
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ps.counter_reference import Event, Events
from trilith.base.errors import SpecError
from trilith.ps.kernels.counters import add_counters
from trilith.ps.state.counters import LARGEST_NUMBER, WindowedCounters, encode_count_and_sum

if TYPE_CHECKING:
    from trilith.base.arrays import U32

WINDOWS = ((10,), (10, 60), (12, 30, 3_600))
COLUMNS = ((), ("rating",), ("rating", "price"))
counters = st.builds(
    WindowedCounters, st.integers(1, 3), st.sampled_from(WINDOWS), st.sampled_from(COLUMNS)
)
numbers = st.floats(-LARGEST_NUMBER, LARGEST_NUMBER)
# Close together, some panes apart, and long after.
ticks = st.one_of(st.integers(1, 60), st.integers(1, 8_000), st.integers(2**30, 2**30 + 9))


@st.composite
def histories(draw: st.DrawFn, parts: int) -> tuple[WindowedCounters, list[list[Event]]]:
    """Draw a counter rule and the events to count for one ID."""
    counter = draw(counters)
    outcomes = st.tuples(*[st.booleans()] * (counter.outcomes - 1))
    items = st.sampled_from([1, 2, 1 << 24, (1 << 48) - 1])
    columns = st.tuples(*[st.none() | numbers] * len(counter.numbers))
    event = st.builds(Event, ticks, outcomes, items, columns)
    found = draw(st.lists(st.lists(event, max_size=6), min_size=parts, max_size=parts))
    # Each part is a partition with a rank of its own.
    return counter, [
        [
            replace(event, order=draw(st.sampled_from([0, 1_999_999])) << 39 | rank << 22)
            for event in part
        ]
        for rank, part in enumerate(found, 1)
    ]


def merge_rows(counter: WindowedCounters, row: U32, more: U32) -> U32:
    """The sum of two rows."""
    row = row.copy()
    add_counters(row, more.copy(), counter.layout, counter.window_ticks)
    return row


def row_of(counter: WindowedCounters, events: list[Event]) -> U32:
    return Events(counter, events).row()


@given(histories(2))
def test_adding_counter_rows_equals_counting_sequentially(
    reported: tuple[WindowedCounters, list[list[Event]]],
) -> None:
    counter, (before, after) = reported
    found = merge_rows(counter, row_of(counter, before), row_of(counter, after))
    assert found.tolist() == row_of(counter, before + after).tolist()


@given(histories(3))
def test_row_addition_is_commutative_and_associative(
    reported: tuple[WindowedCounters, list[list[Event]]],
) -> None:
    counter, parts = reported
    one, two, three = (row_of(counter, part) for part in parts)
    assert merge_rows(counter, one, two).tolist() == merge_rows(counter, two, one).tolist()
    left = merge_rows(counter, merge_rows(counter, one, two), three)
    assert left.tolist() == merge_rows(counter, one, merge_rows(counter, two, three)).tolist()


@given(histories(5))
def test_zero_row_is_the_identity_for_addition(
    reported: tuple[WindowedCounters, list[list[Event]]],
) -> None:
    counter, parts = reported
    nothing = np.zeros(counter.layout.width, np.uint32)
    rows = [row_of(counter, part) for part in parts]
    whole = reduce(lambda row, more: merge_rows(counter, row, more), rows, nothing)
    assert merge_rows(counter, whole, nothing).tolist() == whole.tolist()
    assert whole.tolist() == row_of(counter, [event for part in parts for event in part]).tolist()


def test_counts_saturate_at_2_to_the_30() -> None:
    counter = WindowedCounters(2, (10, 60))
    row = row_of(counter, [Event(7, (True,), 5)] * 3)
    for _ in range(40):
        row = merge_rows(counter, row, row)
    assert row[counter.layout.counts_at :].max() == 1 << 30
    assert np.isfinite(row.view(np.float32)).all()


@given(st.lists(numbers | st.just(math.nan), min_size=1))
def test_number_encoding_matches_a_single_event_row(given: list[float]) -> None:
    counter = WindowedCounters(1, (10,), ("rating",))
    for number, parts in zip(given, encode_count_and_sum(np.array(given)), strict=True):
        event = Event(1, numbers=(None if math.isnan(number) else number,))
        assert (
            row_of(counter, [event])[
                counter.layout.counts_at + 2 : counter.layout.order_at : 2
            ].tolist()
            == parts.tolist()
        )


def test_sums_do_not_overflow_or_exceed_the_push_limit() -> None:
    counter = WindowedCounters(1, (10,), ("rating",))
    for number in (LARGEST_NUMBER, -LARGEST_NUMBER):
        row = row_of(counter, [Event(7, numbers=(number,))])
        for _ in range(32):
            row = merge_rows(counter, row, row)
        parts = [
            int(part) for part in row[counter.layout.counts_at + 2 : counter.layout.order_at : 2]
        ]
        assert parts[0] + (parts[1] << 30) == 1 << 32
        total = sum(part << 30 * at for at, part in enumerate(parts[2:]))
        assert (total - (total >> 119 << 120)) >> 40 == int(number) << 32
        assert max(parts) < 1 << 30


def test_counter_rule_loads_from_its_stored_form() -> None:
    for rule in (WindowedCounters(2, (10, 60)), WindowedCounters(2, (10,), ("a, b s", 'c"]'))):
        assert WindowedCounters.from_stored(rule.stored_as) == rule
        assert rule.width == rule.layout.width
    assert WindowedCounters.from_stored("sgd") is None


@pytest.mark.parametrize("window_s", [8, 11])
def test_window_not_divisible_by_any_tick_is_rejected(window_s: int) -> None:
    with pytest.raises(SpecError, match="give an even number of seconds, 10 or more"):
        WindowedCounters(2, (window_s,))
