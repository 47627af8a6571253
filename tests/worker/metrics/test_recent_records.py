"""A worker reports a majority of quarantined records within a minute, at any speed of the stream."""

from __future__ import annotations

import pytest

from trilith.base.clock import ManualClock
from trilith.worker.metrics.recent_records import RecentRecords


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def recent(clock):
    """Return the counts of a worker that has just read a long clean history."""
    recent = RecentRecords(clock)
    for _ in range(100):
        clock.advance_s(1.0)
        recent.add(100_000, 0, "")
    return recent


@pytest.mark.parametrize(("every_s", "records"), [(0.1, 1_000), (1.0, 1), (15.0, 1)])
def test_a_bad_stream_is_reported_within_a_minute_and_until_it_recovers(
    clock, recent, every_s, records
):
    for _ in range(round(45 / every_s)):
        clock.advance_s(every_s)
        recent.add(records, records, "no label")
    assert recent.quarantined_majority().reason == "no label"

    clock.advance_s(3_600.0)
    assert recent.quarantined_majority().share > 0.5
    recent.add(3, 0, "")
    assert recent.quarantined_majority() is None


def test_stray_records_and_a_minority_are_not_reported(clock, recent):
    for _ in range(2):
        clock.advance_s(100.0)
        recent.add(1, 1, "no label")
        assert recent.quarantined_majority() is None

    recent.add(1_000, 490, "no label")
    assert recent.quarantined_majority() is None
