"""Clocks of a zone, for event times without one and for hours and days as features."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.zones import load_zone
from trilith.model.errors import FeatureError
from trilith.model.features import DayOfWeek, HourOfDay
from trilith.model.features.rows import InputRows

ZONES = [
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "Africa/Casablanca",
    "Asia/Kolkata",
]
SECOND_US = 1_000_000


@given(
    name=st.sampled_from(ZONES),
    times_s=st.lists(st.integers(0, (1 << 32) - 1), min_size=1, max_size=20),
)
def test_local_time_conversion_matches_zoneinfo(name: str, times_s: list[int]) -> None:
    zone, expected = load_zone(name), ZoneInfo(name)
    local = [datetime.fromtimestamp(time, expected).replace(tzinfo=None) for time in times_s]
    seconds = [round((when - datetime(1970, 1, 1)).total_seconds()) for when in local]  # noqa: DTZ001
    shown = zone.to_local_us(np.array(times_s) * SECOND_US)
    assert shown.tolist() == [second * SECOND_US for second in seconds]
    # An hour that clocks repeat is its first run.
    back = [round(when.replace(tzinfo=expected).timestamp()) * SECOND_US for when in local]
    assert zone.to_utc_us(shown).tolist() == back


def ids(feature: HourOfDay | DayOfWeek, *moments: str) -> list[int]:
    times = [round(datetime.fromisoformat(when).timestamp()) * SECOND_US for when in moments]
    rows = InputRows(
        pa.RecordBatch.from_pydict({"x": pa.nulls(len(times))}), np.array(times, np.int64)
    )
    return [int(fid) & 0xFFFF for fid in feature.extract(rows, {}).fids]


def test_local_hour_accounts_for_daylight_saving_time() -> None:
    moments = ("2024-01-15T06:30Z", "2024-07-15T05:30Z")
    [winter, summer] = ids(HourOfDay("hour", 1, zone="Europe/Berlin"), *moments)
    assert winter == summer
    assert winter == ids(HourOfDay("hour", 1), "2024-01-15T07:30Z")[0]
    [day] = ids(DayOfWeek("day", 1, zone="Europe/Berlin"), "2024-07-14T22:30Z")
    assert day == ids(DayOfWeek("day", 1), "2024-07-15T12:00Z")[0]


@pytest.mark.parametrize(
    "column",
    [
        pa.array(["2024-07-15 07:30:00"]),
        pa.array(["20240715073000"]),
        pa.array([20240715073000]),
        pa.array(["2024-07-15T05:30:00Z"]),
        pa.array([1721021400]),
        pa.array([datetime(2024, 7, 15, 7, 30)], pa.timestamp("ms")),  # noqa: DTZ001
        pa.array([datetime(2024, 7, 15, 5, 30, tzinfo=UTC)], pa.timestamp("ms", "UTC")),
    ],
)
def test_naive_times_use_the_configured_time_zone(column: Any) -> None:
    rows = InputRows(pa.RecordBatch.from_pydict({"t": column}), np.empty(0, np.int64))
    [time] = EventTimeSpec("t", zone="Europe/Berlin").extract(rows).tolist()
    assert datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time) == datetime(
        2024, 7, 15, 5, 30, tzinfo=UTC
    )


def test_unknown_time_zone_is_rejected_with_a_suggestion() -> None:
    with pytest.raises(FeatureError, match="did you mean Europe/Berlin"):
        HourOfDay("hour", 1, zone="Europe/Berln")
    with pytest.raises(FeatureError, match="unknown time zone"):
        EventTimeSpec("t", zone="Mars")
    with pytest.raises(FeatureError, match="either zone or utc_offset_hours, not both"):
        HourOfDay("hour", 1, 2.0, zone="Europe/Berlin")
