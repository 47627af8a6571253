"""Event time: when an event happened, in microseconds since the Unix epoch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pyarrow.compute as pc

from trilith.model.columns.time_patterns import UNKNOWN_ZONE, compile_time_pattern
from trilith.model.columns.times import (
    AUTO,
    EXCEL,
    ISO,
    LIMIT_US,
    UNITS,
    parse_times,
    parse_times_with_pattern,
)
from trilith.model.columns.values import as_strings
from trilith.model.columns.zones import load_zone
from trilith.model.errors import FeatureError
from trilith.model.features.rows import MISSING

if TYPE_CHECKING:
    from trilith.base.arrays import I64
    from trilith.model.features.rows import InputRows

_FEATURE = "event_time"
# strptime patterns that mean seconds since the Unix epoch.
_SECONDS = ("%s", "%s.%f")
# The events service writes the times of catalog updates like this, because a pattern may be too coarse to order them.
_EXACT_TIME = r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}\+00:00$"


@dataclass(frozen=True, slots=True)
class EventTimeSpec:
    """The column that holds the event time, and its format.

    format: A unit since the Unix epoch (model.columns.times.UNITS), "auto" to infer the unit from the number of
        digits, "excel" for Excel serial days, "iso" to reject numbers, or a strptime pattern such as
        "%y%m%d%H". Except with a pattern, ISO 8601 strings and Arrow timestamps and dates are always
        accepted. Every format accepts the spelling 2027-01-02T03:04:05.000000+00:00.
    zone: The name of the time zone for values that have none. The default is UTC.
    Times before 1970 or after 2106 are rejected. Raises FeatureError for an unknown format or zone.
    """

    column: str
    format: str = AUTO
    zone: str | None = None

    def __post_init__(self) -> None:
        try:
            if self.zone is not None:
                load_zone(self.zone)
            if "%" in self.format and self.format not in _SECONDS:
                compile_time_pattern(self.format)
        except ValueError as error:
            raise FeatureError(_FEATURE, str(error)) from error

        if self.format not in (AUTO, ISO, EXCEL, *UNITS) and "%" not in self.format:
            raise FeatureError(
                _FEATURE,
                f"unknown time format {self.format!r}; use auto, {', '.join(UNITS)}, excel, iso, or a "
                "pattern such as %y%m%d%H",
            )

    def extract(self, rows: InputRows) -> I64:
        """Return the event times in microseconds (int64[n]). Rows with invalid times are rejected and get 0.

        Raises FeatureError if the column is missing.
        """
        column = rows.scalar_column(_FEATURE, self.column)
        zone = None if self.zone is None else load_zone(self.zone)
        if self.format in _SECONDS:
            times = parse_times(column, "s", zone)
        elif "%" in self.format:
            times = parse_times_with_pattern(column, compile_time_pattern(self.format), zone)
            if (times < 0).any():
                texts = as_strings(column)[0]
                is_exact = pc.match_substring_regex(texts, _EXACT_TIME)
                exact = parse_times(pc.if_else(is_exact, texts, None), ISO)
                times = np.where(exact >= 0, exact, times)
        else:
            times = parse_times(column, self.format, zone)

        # The parsers mark invalid times with negative values. A row keeps its first rejection, so the specific reasons
        # come first.
        bad = (times < 0) | (times >= LIMIT_US)
        if bad.any():
            rows.reject(
                bad & rows.numeric_column(_FEATURE, self.column).missing_mask,
                _FEATURE,
                self.column,
                MISSING,
            )
            rows.reject(
                times == UNKNOWN_ZONE,
                _FEATURE,
                self.column,
                "names a time zone that has no one meaning: set event_time.zone",
            )
            as_what = "" if self.format == AUTO else f" as {self.format}"
            problem = f"is not a time from 1970 to 2106{as_what}"
            rows.reject(bad, _FEATURE, self.column, problem)
            times = np.where(bad, np.int64(0), times)
        return times


@dataclass(frozen=True, slots=True)
class OffsetClock:
    """A synthetic event time for streams that have none: start_us + offset * step_us.

    By default, one second passes every 1,000 records.
    """

    start_us: int = 0
    step_us: int = 1_000

    def event_times_us(self, offsets: I64) -> I64:
        """Return the event times in microseconds for the given stream offsets (int64[n])."""
        return self.start_us + offsets * self.step_us
