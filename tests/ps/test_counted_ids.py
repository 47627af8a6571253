"""What people read of statistics is what kernels counted."""

from __future__ import annotations

import numpy as np

from trilith.ps.features import FeatureDescription
from trilith.ps.kernels import counters
from trilith.ps.state import counters as read
from trilith.ps.state.counters import (
    WindowedCounters,
    decode_counters,
    encode_count_and_sum,
    outcome_names,
)
from trilith.worker.kernels.popularity import BINS, score_by_clicks

HOUR = WindowedCounters(2, (3_600,))


def rows_of(times_s: list[int], clicked: list[bool]) -> np.ndarray:
    """The row of one id, seen at these times, each a page."""
    n = len(times_s)
    rows = np.zeros((2, HOUR.layout.width), np.uint32)
    ticks = np.array(times_s) // counters.TICK_S + 1
    score_by_clicks(
        np.ones(n, np.int64),
        np.arange(n + 1),
        ticks,
        np.array(clicked),
        np.ones(n, np.int64),
        rows.reshape(-1),
        np.empty(0, np.uint32),
        HOUR.layout,
        HOUR.window_ticks,
        np.empty((2, n), np.float32),
        np.zeros((2, 2, BINS), np.int64),
    )
    return rows[1:].view(np.float32)


def test_counter_row_decodes_to_its_counts() -> None:
    rows = rows_of([0, 10, 1_800, 3_600, 5_400], [True, False, False, True, False])
    # Half of the pane before, and the two of this one.
    found = decode_counters(HOUR, rows, outcome_names(HOUR, None, None), 5_400)
    assert found.counts[0, 0].tolist() == [2 + 3 / 2, 1 + 1 / 2]
    assert found.first_s.tolist() == [0]
    assert found.last_s.tolist() == [[5_400, 3_600]]
    text = found.describe_row(0, 5_400 + 86_400)
    assert text == "views 4 in 1h; label 1 2 in 1h; first seen 1 d ago, last 1 d ago"


def test_decoded_outcomes_use_the_label_names() -> None:
    inputs = tuple(
        FeatureDescription(name, "statistic", (("scale", "learned"), ("ids", ids)))
        for name, ids in [
            ("user & item view count 1h", "user, item"),
            ("user > item add to cart count 1h lead", "user, item, after"),
            ("item age", "item"),
        ]
    )
    assert outcome_names(HOUR, None, inputs) == ("views", "add to cart")


def test_a_label_that_the_statistics_leave_out_does_not_shift_the_names() -> None:
    rule = WindowedCounters(3, (3_600,))
    inputs = (FeatureDescription("item buy count 1h", "statistic", (("ids", "item"),)),)
    assert outcome_names(rule, ("click", "buy"), inputs) == ("views", "click", "buy")
    assert outcome_names(rule, None, inputs) == ("views", "label 1", "label 2")
    assert outcome_names(HOUR, ("click", "buy"), ()) == ("views", "click")  # as in a feed


def test_decoded_means_match_the_added_numbers() -> None:
    counter, numbers = WindowedCounters(1, (3_600,), ("stars",)), np.array([-2.5, 1e9, -7.25, 4.0])
    rows = np.zeros((2, counter.layout.width), np.uint32)
    at = counter.layout.counts_at + 2 * counter.layout.outcomes
    rows[:, counters.LAST] = 1
    for value, row in zip(numbers, (0, 0, 0, 1), strict=True):
        single = np.zeros((1, counter.layout.width), np.uint32)
        single[0, counters.LAST] = 1
        single[0, at : at + 2 * counters.PARTS : 2] = encode_count_and_sum(np.array([value]))[0]
        counters.add_counters(rows[row], single[0], counter.layout, counter.window_ticks)
    found = decode_counters(counter, rows.view(np.float32), outcome_names(counter, None, None), 0)
    assert found.means[:, 0, 0].tolist() == [numbers[:3].mean(), 4.0]
    assert "mean stars 4 in 1h" in found.describe_row(1, 0)


def test_constants_match_the_kernels() -> None:
    for name in (
        *("TICK_S", "LAST", "FIRST", "TIMES"),
        *("PART_BITS", "FRACTION_BITS", "COUNT_PARTS", "PARTS"),
    ):
        assert getattr(counters, name) == getattr(read, name)
    counter = WindowedCounters(3, (600, 86_400))
    assert counter.layout.counts_at == counters.TIMES + 3 + 2


def test_no_rows_decode_to_no_values() -> None:
    for rule in (HOUR, WindowedCounters(1, (3_600,), ("stars",))):
        decoded = decode_counters(
            rule, np.zeros((0, rule.width), np.float32), outcome_names(rule, None, None), 0
        )
        assert decoded.means.shape == (0, 1, len(rule.numbers))


def test_description_leaves_out_times_that_the_row_lacks() -> None:
    rows = rows_of([7_200], [True])
    rows.view(np.uint32)[0, counters.TIMES] = 0  # a click without a view
    text = decode_counters(HOUR, rows, outcome_names(HOUR, None, None), 7_260).describe_row(
        0, 7_260
    )
    assert text.endswith("; first seen 1 min ago")

    text = decode_counters(
        HOUR, np.zeros_like(rows), outcome_names(HOUR, None, None), 7_260
    ).describe_row(0, 7_260)
    assert text == "views 0 in 1h; label 1 0 in 1h"
