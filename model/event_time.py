"""Event time: when an event happened, in microseconds since the Unix epoch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.errors import FeatureError
from trilith.model.time_patterns import UNKNOWN_ZONE, time_pattern
from trilith.model.times import AUTO, EXCEL, ISO, LIMIT_US, UNITS, times_by_pattern, times_of
from trilith.model.zones import zone_named

if TYPE_CHECKING:
    from trilith.base.arrays import I64
    from trilith.model.features.rows import Rows

_FEATURE = "event_time"
# Patterns that are a number.
_SECONDS = ("%s", "%s.%f")


@dataclass(frozen=True, slots=True)
class EventTimeSpec:
    """The column of the event time, and its format.

    format: the unit of numbers since the Unix epoch, one of model.times.UNITS, or "auto", where their
    digits tell it; "excel": days as its cells hold them; "iso": numbers are no times. With all of these text may be ISO 8601, in UTC unless a
    zone is given, and Arrow timestamps and dates are what they are (model.times). Or a strptime pattern
    such as "%y%m%d%H". zone: of dates and clock times that have none of their own, by its name; None: UTC. Times before
    1970 or after 2106 are rejected. Raises FeatureError for an unknown format or zone.
    """

    column: str
    format: str = AUTO
    zone: str | None = None

    def __post_init__(self) -> None:
        try:
            if self.zone is not None:
                zone_named(self.zone)
            if "%" in self.format and self.format not in _SECONDS:
                time_pattern(self.format)
        except ValueError as error:
            raise FeatureError(_FEATURE, str(error)) from error
        if self.format not in (AUTO, ISO, EXCEL, *UNITS) and "%" not in self.format:
            raise FeatureError(
                _FEATURE,
                f"there is no format {self.format!r}; use auto, {', '.join(UNITS)}, excel, iso, or a pattern such "
                "as %y%m%d%H",
            )

    def extract(self, rows: Rows) -> I64:
        """Event times, int64[n] in microseconds. A row with an unreadable time is rejected, with 0.

        Raises FeatureError for a missing column.
        """
        column = rows.scalars(_FEATURE, self.column)
        zone = None if self.zone is None else zone_named(self.zone)
        if self.format in _SECONDS:
            times = times_of(column, "s", zone)
        elif "%" in self.format:
            times = times_by_pattern(column, time_pattern(self.format), zone)
        else:
            times = times_of(column, self.format, zone)
        bad = (times < 0) | (times >= LIMIT_US)
        if bad.any():
            rows.reject(
                bad & rows.numbers(_FEATURE, self.column).missing,
                _FEATURE,
                self.column,
                "is missing",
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
    """The event time of a stream that has none: start_us + offset * step_us.

    By default a second passes every thousand records.
    """

    start_us: int = 0
    step_us: int = 1_000

    def of(self, offsets: I64) -> I64:
        """The event times of offsets, int64[n], in microseconds."""
        return self.start_us + offsets * self.step_us
