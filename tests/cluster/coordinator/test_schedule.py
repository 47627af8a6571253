"""Intervals: nothing is missed for being early, nothing comes in bursts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.cluster.coordinator.schedule import IntervalTimer


def due_at(every_s: float, polls: list[float]) -> list[float]:
    """The polls at which it was due, of an interval that begins at 0."""
    interval = IntervalTimer(every_s, 0.0)
    return [now_s for now_s in polls if interval.is_due(now_s)]


@given(jitter=st.lists(st.floats(-0.15, 0.15), min_size=1, max_size=60))
def test_polls_as_far_apart_as_the_interval_are_all_due(jitter: list[float]) -> None:
    polls = [1.0 + i + late for i, late in enumerate(jitter)]
    assert due_at(1.0, polls) == polls


@given(
    every=st.floats(1.0, 20.0), jitter=st.lists(st.floats(-0.15, 0.15), min_size=50, max_size=200)
)
def test_it_is_due_as_often_as_asked_for(every: float, jitter: list[float]) -> None:
    polls = [1.0 + i + late for i, late in enumerate(jitter)]
    assert abs(len(due_at(every, polls)) - len(polls) / every) <= 2


@given(
    every=st.floats(0.1, 10.0),
    gaps=st.lists(st.sampled_from([0.01, 0.1, 1.0, 5.0, 100.0]), max_size=100),
)
def test_what_was_late_is_not_caught_up_on_in_a_burst(every: float, gaps: list[float]) -> None:
    polls = [0.0]
    for gap in gaps:
        polls.append(polls[-1] + gap)
    found = due_at(every, polls)
    assert all(third - first >= every / 2 for first, third in zip(found, found[2:], strict=False))


@pytest.mark.parametrize("every", [0.0, 0.001])
def test_an_interval_below_that_of_the_polls_is_due_at_each(every: float) -> None:
    polls = [i / 7 for i in range(1, 50)]
    assert due_at(every, polls) == polls
