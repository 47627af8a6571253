"""A rate is a count over the last five seconds."""

from __future__ import annotations

import pytest

from trilith.worker.reporting.heartbeat_thread import RecentRate


def test_a_rate_covers_the_last_five_seconds() -> None:
    rate = RecentRate()
    rates = []
    for count, now_s in ((1_000, 0.0), (10, 1.0), (30, 2.0), (0, 2.0), (5, 100.0), (5, 102.5)):
        rate.add(count, now_s)
        rates.append(rate.per_second)
    assert RecentRate().per_second is None
    assert rates == [None, 10.0, 20.0, 20.0, None, 2.0]


def test_a_rate_equals_a_sum_over_its_window() -> None:
    rate = RecentRate()
    added: list[tuple[float, int]] = []
    for step in range(200):
        now_s = step * 0.37
        rate.add(step, now_s)
        added.append((now_s, step))
        window = [entry for entry in added if now_s - entry[0] <= 5.0]
        if len(window) > 1:
            expected = sum(n for _, n in window[1:]) / (now_s - window[0][0])
            assert rate.per_second == pytest.approx(expected)
