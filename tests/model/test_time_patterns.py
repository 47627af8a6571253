"""Texts that a pattern of strptime describes are read as Python reads them, or the pattern is refused."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.time_patterns import TimePattern
from trilith.model.errors import FeatureError
from trilith.model.features.rows import InputRows

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
DATES = [
    "%Y-%m-%d",
    "%d/%m/%y",
    "%m/%d/%Y",
    "%d.%m.%Y",
    "%d %b %Y",
    "%B %d, %Y",
    "%Y%m%d",
    "%Y-%j",
    "%a %d %b %Y",
]
DATES += ["%G-W%V-%u", "%Y %U %w", "%x", "%A, %d-%b-%y"]
CLOCKS = [
    "",
    " %H:%M",
    "T%H:%M:%S",
    " %H:%M:%S.%f",
    " %H:%M:%S,%f",
    " %I:%M:%S %p",
    "%H%M%S",
    " %X",
    " %p %I.%M",
]
ZONES = ["", "%z", " %z", " %Z"]


def read(texts: list[str], form: str, zone: str | None = None) -> list[str]:
    """The times in UTC, or why there is none."""
    rows = InputRows(pa.RecordBatch.from_pydict({"t": texts}), np.empty(0, np.int64))
    times = EventTimeSpec("t", form, zone).extract(rows).tolist()
    return [
        rows.rejections[i].problem
        if i in rows.rejections
        else (EPOCH + timedelta(microseconds=time)).strftime("%F %T")
        for i, time in enumerate(times)
    ]


@given(
    form=st.tuples(*map(st.sampled_from, (DATES, CLOCKS, ZONES))).map("".join),
    moments=st.lists(
        st.datetimes(datetime(1970, 1, 1), datetime(2068, 12, 31), timezones=st.just(UTC)),  # noqa: DTZ001
        min_size=1,
        max_size=5,
    ),
)
def test_time_patterns_match_python_strptime(form: str, moments: list[datetime]) -> None:
    texts = [moment.strftime(form) for moment in moments]
    wanted = [datetime.strptime(text, form).replace(tzinfo=UTC) for text in texts]
    found = TimePattern(form).read(pa.array(texts)).tolist()
    assert found == [(when - EPOCH) // timedelta(microseconds=1) for when in wanted]


def test_nonexistent_day_of_month_is_invalid() -> None:
    texts = ["31/04/2024", "29/02/2023", "29/02/2024", "30/04/2024 "]
    bad = "is not a time from 1970 to 2106 as %d/%m/%Y"
    assert read(texts, "%d/%m/%Y") == [bad, bad, "2024-02-29 00:00:00", "2024-04-30 00:00:00"]


def test_time_zone_name_is_applied() -> None:
    names = ["EDT", "UTC", "GMT+2", "Europe/Berlin", "+0530"]
    texts = [f"03/14/2024 05:00:00 {name}" for name in names]
    hours = ["09:00", "05:00", "03:00", "04:00"]
    assert read(texts, "%m/%d/%Y %H:%M:%S %Z") == [
        *(f"2024-03-14 {hour}:00" for hour in hours),
        "2024-03-13 23:30:00",
    ]
    assert read([f"2024-03-14 05:00:00 {name}" for name in names], "auto") == [
        *(f"2024-03-14 {hour}:00" for hour in hours),
        "2024-03-13 23:30:00",
    ]


@pytest.mark.parametrize("form", ["%m/%d/%Y %H:%M:%S %Z", "auto"])
def test_ambiguous_time_zone_is_rejected_unless_configured(form: str) -> None:
    text = ["03/14/2024 05:00:00 IST" if "%" in form else "2024-03-14 05:00:00 IST"]
    [reported] = read(text, form)
    assert "no one meaning: set event_time.zone" in reported
    assert read(text, form, "Asia/Kolkata") == ["2024-03-13 23:30:00"]
    assert read(text, form, "Asia/Jerusalem") == ["2024-03-14 03:00:00"]


def test_leading_zeros_are_optional() -> None:
    assert read(["5010203"], "%y%m%d%H") == ["2005-01-02 03:00:00"]


@pytest.mark.parametrize(
    ("form", "reported"),
    [
        ("%H:%M", "has no year"),
        ("%Y-%m-%d %L", "for fractional seconds, use %f"),
        ("%d/%m/%Y %I:%M", "without %p"),
        ("%Y-%m-%Y", "twice"),
    ],
)
def test_incomplete_time_pattern_is_rejected(form: str, reported: str) -> None:
    with pytest.raises(FeatureError, match=reported):
        EventTimeSpec("t", form)
