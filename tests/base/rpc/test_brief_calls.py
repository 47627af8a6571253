"""Calls count as brief only after a streak of fast ones."""

from __future__ import annotations

import pytest

from trilith.base.clock import ManualClock
from trilith.base.rpc.brief_calls import (
    BRIEF_S,
    PROVEN,
    FastCallStreak,
)


@pytest.mark.parametrize(("each_s", "is_proven"), [(0.9 * BRIEF_S, True), (1.1 * BRIEF_S, False)])
def test_waiting_for_earlier_calls_does_not_make_a_call_slow(
    each_s: float, is_proven: bool
) -> None:
    clock = ManualClock()
    streak = FastCallStreak(clock)
    for _ in range(PROVEN):
        clock.advance_s(each_s)
        streak.record(0.0)
    assert streak.is_reliably_brief == is_proven


def test_a_slow_call_ends_the_streak() -> None:
    clock = ManualClock()
    streak = FastCallStreak(clock)
    for _ in range(PROVEN):
        streak.record(0.0)
    assert streak.is_reliably_brief

    clock.advance_s(2 * BRIEF_S)
    streak.record(0.0)
    assert not streak.is_reliably_brief
