"""Label times as exports write them: rounded down, or with a marker for none."""

from datetime import date, datetime

import numpy as np
import pyarrow as pa
import pytest

from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.assembly.label_delay import LabelDelay
from trilith.model.columns.missing import MissingStrings


def parse_time_us(text):
    return np.array([text], "M8[us]").astype(np.int64)


SHOWN = parse_time_us("2026-03-01T10:20:30.5")


@pytest.mark.parametrize(
    ("known", "zone", "arrives"),
    [
        ("2026-03-01", None, "2026-03-02"),
        (date(2026, 3, 1), None, "2026-03-02"),
        (datetime.fromisoformat("2026-03-01"), None, "2026-03-02"),
        (20260301, "Asia/Kolkata", "2026-03-01T18:30"),
        ("2026-03-01", "America/New_York", "2026-03-02T05"),
        ("2026-03-01 10:20", None, "2026-03-01T10:21"),
        ("2026-03-01 10:20:30", None, "2026-03-01T10:20:31"),
        ("2026-03-01 10:20:29", None, None),
        ("2026-02-28", None, None),
    ],
)
def test_label_time_truncated_to_before_its_event_is_rounded_up(known, zone, arrives):
    delay = LabelDelay(None, EventTimeSpec("known", zone=zone))
    found, reasons = delay.arrival_times(pa.record_batch({"known": [known]}), SHOWN)
    assert bool(reasons) == (arrives is None)
    assert reasons or found == parse_time_us(arrives)


@pytest.mark.parametrize("marker", [-1, 0, "never", "1970-01-01", "2099-12-31", "9999-12-31"])
def test_missing_label_time_falls_back_to_the_fixed_delay(marker):
    keys = EventTimeSpec("known"), MissingStrings((str(marker),), ())
    columns = pa.record_batch({"known": [marker]})
    assert LabelDelay(7, *keys).arrival_times(columns, SHOWN) == (SHOWN + 7, {})
    assert LabelDelay(None, *keys).arrival_times(columns, SHOWN)[1] == {
        0: "label.known_at is missing"
    }


def test_missing_label_time_is_not_rounded_up_if_times_count_from_the_start_of_the_log():
    columns = pa.record_batch({"known": [None, 0]})
    shown_us = np.array([30_000_000, 30_000_000])
    arrivals_us, reasons = LabelDelay(7, EventTimeSpec("known", "s")).arrival_times(
        columns, shown_us
    )
    assert (arrivals_us.tolist(), reasons) == ([30_000_007, 60_000_000], {})


@pytest.mark.parametrize(
    ("known", "shown", "arrives"),
    [
        ("2026-10-25", "2026-10-25T22:30", "2026-10-25T23"),  # 25 hours
        ("2026-03-29", "2026-03-29T21:30", "2026-03-29T22"),  # 23 hours
    ],
)
def test_date_of_a_clock_change_ends_at_the_next_local_midnight(known, shown, arrives):
    delay = LabelDelay(None, EventTimeSpec("known", zone="Europe/Berlin"))
    columns = pa.record_batch({"known": [known]})
    assert delay.arrival_times(columns, parse_time_us(shown)) == (parse_time_us(arrives), {})
