"""The periods of a backtest, and the labels that each of them may use."""

from __future__ import annotations

import numpy as np
import pytest

from trilith.tools.backtest.schedule import LEAST_LABELS, ScheduleError, build_schedule

HOUR_US = 3_600_000_000
DAY_S, DAY_US = 86_400, 24 * HOUR_US


def plan_schedule(events, known, every_s, max_periods):
    return build_schedule(events, known, np.zeros_like(events), every_s, max_periods)


def hourly(hours, each=10):
    return np.repeat(np.arange(hours) * HOUR_US, each) + 7


def test_period_uses_exactly_the_labels_that_arrived_before_it() -> None:
    events = hourly(240)
    known = events + np.random.default_rng(1).integers(0, 48, len(events)) * HOUR_US
    order = np.argsort(known)
    events, known = events[order], known[order]
    periods = plan_schedule(events, known, DAY_S, 30).periods
    assert [period.begin_us for period in periods] == [7 + day * DAY_US for day in range(2, 10)]
    assert np.count_nonzero(known < 7 + DAY_US) < LEAST_LABELS
    for period in periods:
        assert (known == period.begin_us).any()
        assert period.known.tolist() == np.flatnonzero(known < period.begin_us).tolist()
        own = (events >= period.begin_us) & (events < period.begin_us + DAY_US)
        assert sorted(period.scored) == np.flatnonzero(own).tolist()


def test_periods_without_examples_are_skipped() -> None:
    events = np.append(hourly(24), hourly(24) + 10_000 * DAY_US)
    found = plan_schedule(events, events, DAY_S, 30)
    assert (found.total, [len(period.scored) for period in found.periods]) == (2, [240])


def test_many_periods_are_sampled_from_the_whole_log_and_all_hours() -> None:
    events = hourly(721, each=LEAST_LABELS)
    found = plan_schedule(events, events, 3_600, 30)
    hours = np.array([period.begin_us // HOUR_US for period in found.periods])
    assert found.usable == 720
    assert ((hours - 1) // 24).tolist() == [*range(30)]
    assert len({*(hours % 24)}) > 10


@pytest.mark.parametrize(("hours", "every_s"), [(72, DAY_S), (48, 21_600), (13, 3_600)])
def test_the_default_period_shrinks_with_the_log(hours, every_s) -> None:
    events = hourly(hours)
    assert plan_schedule(events, events, None, 30).every_s == every_s


@pytest.mark.parametrize(
    ("events", "delay_us", "message"),
    [
        (hourly(20), 0, "no period of 1d starts .* a shorter --every"),
        (hourly(100), 5 * DAY_US, "only 0 labels arrived"),
        (hourly(1, each=500), 0, "only 0 labels arrived .* spans 0.0 s"),
    ],
)
def test_an_unsuitable_log_is_rejected(events, delay_us, message) -> None:
    with pytest.raises(ScheduleError, match=message):
        plan_schedule(events, events + delay_us, DAY_S, 30)
