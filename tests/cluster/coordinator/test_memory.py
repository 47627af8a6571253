"""The forecast of a shard's memory, and its warnings."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from trilith.cluster.coordinator.shards.memory import MemoryForecast, memory_problem
from trilith.ps.status import ShardStatus


def status(fill):
    return ShardStatus(0, 1, 1, 0, {}, 0, 0, 0, 0, memory_limit_bytes=1 << 30, memory_fill=fill)


def test_growing_shard_warns_once_at_each_memory_threshold():
    logged = []
    forecast = MemoryForecast(logged.append)
    for now_s in range(0, 3_000, 10):
        forecast.observe(status(now_s / 2_000), now_s)
    half, most, full = logged
    assert "50% of its memory limit of 1.0 GiB, and is full in 16 min 40 s" in half
    assert "80% of its memory limit of 1.0 GiB, and is full in 6 min 40 s" in most
    assert "no longer grow" in full


@pytest.mark.parametrize("evicts", [False, True])
def test_only_a_shard_that_refuses_new_ids_keeps_warning_and_recommends_eviction(evicts):
    logged = []
    forecast = MemoryForecast(logged.append, evicts=evicts)
    for hour in range(3):
        forecast.observe(status(1.0), 3_600 * hour)
    assert len(logged) == (1 if evicts else 3)
    assert ("set train.on_full to evict" in logged[0]) != evicts


def test_time_until_full_is_based_on_recent_growth():
    forecast = MemoryForecast(pytest.fail)
    samples = {0: 0, 300: 0.4, 600: 0.4, 900: 0.4, 910: 0.1, 920: 0.2}
    left_s = [forecast.observe(status(fill), at).memory_full_in_s for at, fill in samples.items()]
    assert left_s == pytest.approx([None, 450, None, None, None, 80])


@pytest.mark.parametrize(
    ("fill", "left_s", "text"),
    [
        (0.49, 1.0, None),
        (0.5, 86_400.0, None),
        (0.5, 86_399.5, "50% of its memory limit of 1.0 GiB, and is full in"),
        (0.79, None, None),
        (0.8, None, "80% of its memory limit of 1.0 GiB$"),
        (1.0, 0.0, "100% .* no longer grow"),
        (1.5, 0.0, "100% .* no longer grow"),
    ],
)
def test_shard_warns_at_80_percent_or_at_50_if_full_within_a_day(fill, left_s, text):
    found = memory_problem(replace(status(fill), memory_full_in_s=left_s))
    assert found is None if text is None else re.search(text, found.text)


def test_full_shard_reports_zero_time_until_full_and_warns_once_an_hour():
    logged = []
    forecast = MemoryForecast(logged.append)
    for now_s, fill, warnings in ((5, 1.0, 1), (3_604.5, 1.5, 1), (3_605, 1.5, 2), (3_606, 1.5, 2)):
        assert (forecast.observe(status(fill), now_s).memory_full_in_s, len(logged)) == (
            0,
            warnings,
        )


def test_growth_is_measured_over_five_to_ten_minutes():
    forecast = MemoryForecast(pytest.fail)
    samples = {100: 0.0, 399: 0.1, 400: 0.1, 699: 0.2, 700: 0.2}
    left_s = [forecast.observe(status(fill), at).memory_full_in_s for at, fill in samples.items()]
    assert left_s == pytest.approx([None, 9 * 299, 9 * 300, 4 * 599, 8 * 300])
