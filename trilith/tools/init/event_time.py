"""Find the columns that hold times, and choose the event time among them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.data_notes.times import (
    DATE_PATTERNS,
    DIGIT_PATTERNS,
    EARLIEST_US,
    guess_formats,
    read_times,
)
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.columns import word_set

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64
    from trilith.tools.init.columns import ColumnProfile

HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US
_STAMPS = word_set("timestamp ts datetime")
_TIMES = _STAMPS | word_set("time date at hour day dt t when epoch unix known start created")
_EVENTS = _STAMPS | word_set("event shown impression request served")
# Times that describe a user or an item, or that follow the event.
_OTHER_TIMES = word_set(
    "birth born dob signup registered registration joined since release released published publish "
    "expires expiry last first known label labeled attributed conversion converted end ended updated "
    "resolved closed"
)
_DATE_START = re.compile(r"\s*(\d\d?[-/. ]|[A-Za-z]{3,9} \d)")


@dataclass(frozen=True, slots=True)
class TimeColumn:
    """A column that holds times.

    format: A unit or a strptime pattern, as in EventTimeSpec.
    us: Each record's time in microseconds since 1970, or -1 if it is invalid.
    rival: Another pattern that fits equally well, but gives other times.
    """

    column: ColumnProfile
    format: str
    us: I64
    rival: str | None = None

    @property
    def valid_times_us(self) -> I64:
        return self.us[self.us >= 0]

    @property
    def has_calendar_dates(self) -> bool:
        """Whether the values are dates, as opposed to seconds since the log began."""
        return bool(np.median(self.valid_times_us) >= EARLIEST_US)

    @property
    def span_us(self) -> int:
        first, last = np.quantile(self.valid_times_us, [0.001, 0.999])
        return int(last - first)

    @property
    def is_ordered(self) -> bool:
        """Whether hardly any record is older than the previous record."""
        return bool((np.diff(self.valid_times_us) < 0).sum() < 0.01 * len(self.valid_times_us))

    @property
    def section(self) -> dict[str, str]:
        """The job's `event_time` section."""
        key = "format" if "%" in self.format else "unit"
        return {"column": self.column.name} | ({} if self.format == "auto" else {key: self.format})


def parse_times(
    column: ColumnProfile, *, is_certain: bool = False, given: str | None = None
) -> TimeColumn | None:
    """Parse a column as times. Return None if it holds something else.

    is_certain: Whether the user says that the column holds times. given: The user's unit or pattern.
    """
    if not column.values or column.is_typed_list:
        return None
    formats = [given] if given else _candidate_formats(column, is_certain=is_certain)
    values = take_rows(column.column, np.flatnonzero(column.present))
    are_numbers = column.numbers is not None
    if not (are_numbers or is_certain or column.name_has_any_word(_STAMPS)):
        # Any number parses as a time, so codes and versions that are mostly numbers must give plausible dates.
        are_numbers = bool(np.isfinite(parse_numbers(values[:1_000]).values).mean() > 0.5)
    best = guess_formats(values, formats, are_numbers=are_numbers and not given)
    if not best and "s" in formats:  # seconds since the log began need not be plausible dates
        best = guess_formats(values, ["s"], are_numbers=False)
    if not best:
        return None
    times = read_times(column.column, EventTimeSpec("time", best[0]))
    return TimeColumn(column, best[0], times, *best[1:2])


def time_problem(
    column: ColumnProfile, times: TimeColumn | None, *, is_complete: bool
) -> str | None:
    """Return why a column cannot be the event time, although its name or its values suggest times."""
    if times is None:
        is_named = column.values and {*column.words[-1:]} & {*_STAMPS, "date"}
        return (
            f"{column.values[0]} is not a date with a year in a known format" if is_named else None
        )
    if (invalid := np.mean(times.us < 0)) > 0.1:
        return f"{invalid:.0%} of its times are missing or invalid"
    if is_complete and not times.span_us:
        return "it is constant"
    is_other = column.name_has_any_word(_OTHER_TIMES) and not times.is_ordered
    return "its name suggests a time other than the event's" if is_other else None


def choose_event_time(usable: Sequence[TimeColumn]) -> TimeColumn | None:
    """Return the column that most likely holds the time of the records' events, if there is any."""
    most = max((len(candidate.column.values) for candidate in usable), default=0)
    return max(
        usable,
        key=lambda candidate: (
            not candidate.column.name_has_any_word(_OTHER_TIMES),
            candidate.has_calendar_dates,
            len(candidate.column.values) > 0.01 * most,
            candidate.column.name_has_any_word(_EVENTS),
            candidate.is_ordered,
            len(candidate.column.values) > 0.8 * most,
            # A label becomes known after its event.
            -np.median(candidate.valid_times_us),
        ),
        default=None,
    )


def describe_ambiguity(first: str, other: str) -> str:
    return f"its dates are ambiguous; give --time-format '{first}' or --time-format '{other}'"


def needs_sorting(times: TimeColumn, file_of: I64, *, is_complete: bool) -> bool:
    """Return whether any file is out of time order. Large files may be slightly out of order."""
    late = 0
    for file in np.unique(file_of):
        own = times.us[(file_of == file) & (times.us >= 0)]
        late += int((np.maximum.accumulate(own) - own > (0 if is_complete else HOUR_US)).sum())
    return late > (0 if is_complete else 0.01 * len(file_of))


def _candidate_formats(column: ColumnProfile, *, is_certain: bool) -> list[str]:
    numbers = column.numbers
    if numbers is None:
        has_dates = any(map(_DATE_START.match, column.values[:20]))
        return ["auto", *DATE_PATTERNS] if has_dates else ["auto"]
    is_named = is_certain or (column.name_has_any_word(_TIMES) and not column.is_id)
    is_stamp = is_certain or (column.name_has_any_word(_STAMPS) and not column.is_id)
    steps = np.diff(numbers[~np.isnan(numbers)])
    is_rising = len(steps) > 0 and (steps >= 0).mean() > 0.99
    low, high = np.nanquantile(numbers, [0.01, 0.99])
    is_narrow = low > 1e8 and high < 1.5 * low and (is_rising or len(column.values) > 20)
    # Unsorted numbers of nine digits are more often account numbers than times before 2001.
    if high < 1e9 and not is_rising and re.search(r"[^\W\d_]{2}", column.name):
        is_narrow = False
    if not is_named and (column.is_id or not is_narrow):
        return []
    formats = ["auto", *DIGIT_PATTERNS.get(len(column.values[0]), ())]
    # Other names, such as response_time, may be those of durations.
    is_date = is_stamp or column.name_has_any_word(word_set("date at")) or is_rising
    is_date |= {*column.words} <= _TIMES | _EVENTS
    if is_date and 32_000 < low <= high < min(55_000, low + 7_000):
        formats.append("excel")
    if is_stamp or (column.words == ("time",) and is_rising):
        formats.append("s")
    return formats
