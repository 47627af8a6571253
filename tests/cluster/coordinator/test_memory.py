"""The forecast of a shard's memory, and its warnings."""

import pytest

from trilith.cluster.coordinator.memory import MemoryForecast
from trilith.ps.status import ShardStatus


def status(fill):
    return ShardStatus(0, 1, 1, 0, {}, 0, 0, 0, 0, memory_limit_bytes=1 << 30, memory_fill=fill)


def test_a_growing_shard_warns_once_at_each_level():
    logged = []
    forecast = MemoryForecast(logged.append)
    for now_s in range(0, 3_000, 10):
        forecast.observe(status(now_s / 2_000), now_s)
    half, most, full = logged
    assert "50% of its memory limit of 1.0 GiB, and is full in 16 min 40 s" in half
    assert "80% of its memory limit of 1.0 GiB, and is full in 6 min 40 s" in most
    assert "no longer grow" in full


def test_the_time_left_follows_recent_growth():
    forecast = MemoryForecast(pytest.fail)
    samples = {0: 0, 300: 0.4, 600: 0.4, 900: 0.4, 910: 0.1, 920: 0.2}
    left_s = [forecast.observe(status(fill), at).memory_full_in_s for at, fill in samples.items()]
    assert left_s == pytest.approx([None, 450, None, None, None, 80])
