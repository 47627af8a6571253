"""Find the columns that hold times, and choose the event time among them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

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
    from trilith.model.columns.arrow import Column
    from trilith.tools.init.columns import ColumnProfile

HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US
# Words in column names. _STAMPS nearly prove a time, _TIMES suggest one, and _EVENTS suggest the event's own time.
_STAMPS = word_set("timestamp ts datetime")
_TIMES = _STAMPS | word_set("time date at hour day dt t when epoch unix known start created")
_EVENTS = _STAMPS | word_set("event shown impression request served")
# Times that describe a user or an item, or that follow the event.
_OTHER_TIMES = word_set(
    "birth born dob signup registered registration joined since release released published publish "
    "expires expiry last first known label labeled attributed conversion converted end ended updated "
    "resolved closed"
)
# The start of a date that needs a pattern, such as 31/12/2024 or March 5.
_DATE_START = re.compile(r"\s*(\d\d?[-/. ]|[A-Za-z]{3,9} \d)")
# The event time may be missing or invalid in this share of the records.
_MOST_INVALID_SHARE = 0.1
# A spreadsheet stores a date as days since 1900. These are the years 1987 and 2050, and a span of 19 years.
_FIRST_EXCEL_DAY = 32_000
_LAST_EXCEL_DAY = 55_000
_MOST_EXCEL_DAYS = 7_000

# Real logs have a few late records, so this share of them does not make a file unordered.
_LATE_SHARE = 0.01
# For the same reason, numbers count as rising if more than this share of their steps do not fall.
_RISING_SHARE = 0.99
# The first values of a column suffice to recognize numbers and dates.
_NUMBER_PROBES = 1_000
_DATE_PROBES = 20
# Finer times order events better. These are shares of the number of distinct values in the finest time column.
_COARSE_SHARE = 0.01
_FINE_SHARE = 0.8
# Unix times are large, and those of one log are close together, unlike amounts and most IDs.
_SECONDS_IN_1973 = 1e8
_SECONDS_IN_2001 = 1e9
_LATEST_TO_EARLIEST = 1.5
# Unordered numbers with at most this many distinct values are more likely codes than times.
_MOST_CODES = 20
# A log's time span and a column's range leave out the extremes, which may be placeholders or wrong times.
_SPAN_QUANTILES = (0.001, 0.999)
_RANGE_QUANTILES = (0.01, 0.99)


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
        first, last = np.quantile(self.valid_times_us, _SPAN_QUANTILES)
        return int(last - first)

    @property
    def is_ordered(self) -> bool:
        """Whether hardly any record is older than the previous record."""
        return bool(
            (np.diff(self.valid_times_us) < 0).sum() < _LATE_SHARE * len(self.valid_times_us)
        )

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
    # Any number parses as a time, so a guessed format must turn numbers into plausible dates.
    needs_plausible_dates = _counts_as_numbers(column, values, is_certain=is_certain) and not given
    best = guess_formats(values, formats, are_numbers=needs_plausible_dates)
    if not best and "s" in formats:  # seconds since the log began need not be plausible dates
        best = guess_formats(values, ["s"], are_numbers=False)
    if not best:
        return None

    times = read_times(column.column, EventTimeSpec("time", best[0]))
    return TimeColumn(column, best[0], times, rival=best[1] if len(best) > 1 else None)


def time_problem(
    column: ColumnProfile, times: TimeColumn | None, *, is_complete: bool
) -> str | None:
    """Return why a column cannot be the event time, although its name or its values suggest times.

    times: The result of parse_times(). is_complete: Whether the sample has all records.

    The result is None for usable times, and also for a column that does not resemble times at all.
    """
    has_other_name = column.name_has_any_word(_OTHER_TIMES)
    if times is None:
        has_time_name = (_STAMPS | {"date"}).intersection(column.words[-1:])
        if has_time_name and not has_other_name and column.values:
            return f"{column.values[0]} is not a date with a year in a known format"
        return None

    invalid = np.mean(times.us < 0)
    if invalid > _MOST_INVALID_SHARE:
        return f"{invalid:.0%} of its times are missing or invalid"
    if is_complete and not times.span_us:
        return "it is constant"
    is_other = has_other_name and not times.is_ordered
    return "its name suggests a time other than the event's" if is_other else None


def choose_event_time(usable: Sequence[TimeColumn]) -> TimeColumn | None:
    """Return the column that most likely holds the time of the records' events, if there is any."""
    most_distinct = max((len(candidate.column.values) for candidate in usable), default=0)

    def criteria(candidate: TimeColumn) -> tuple[Any, ...]:
        """Return the criteria in order of importance. Larger values are better."""
        column = candidate.column
        is_not_coarse = len(column.values) > _COARSE_SHARE * most_distinct
        is_nearly_finest = len(column.values) > _FINE_SHARE * most_distinct
        earliness = -np.median(candidate.valid_times_us)  # a label becomes known after its event
        return (
            not column.name_has_any_word(_OTHER_TIMES),
            candidate.has_calendar_dates,
            is_not_coarse,
            column.name_has_any_word(_EVENTS),
            candidate.is_ordered,
            is_nearly_finest,
            earliness,
        )

    return max(usable, key=criteria, default=None)


def describe_ambiguity(first: str, other: str) -> str:
    return f"its dates are ambiguous; give --time-format '{first}' or --time-format '{other}'"


def needs_sorting(times: TimeColumn, file_of: I64, *, is_complete: bool) -> bool:
    """Return whether any file is out of time order. `file_of` has the number of each record's file.

    Data that is too large to be sampled completely may be slightly out of order.
    """
    tolerance_us = 0 if is_complete else HOUR_US
    tolerated_records = 0 if is_complete else _LATE_SHARE * len(file_of)

    late_records = 0
    for file in np.unique(file_of):
        times_us = times.us[(file_of == file) & (times.us >= 0)]
        lateness_us = np.maximum.accumulate(times_us) - times_us
        late_records += int((lateness_us > tolerance_us).sum())
    return late_records > tolerated_records


def _counts_as_numbers(column: ColumnProfile, values: Column, *, is_certain: bool) -> bool:
    """Return whether a column has only numbers, or mostly numbers that may be codes or versions instead of times."""
    if column.numbers is not None:
        return True
    if is_certain or column.name_has_any_word(_STAMPS):
        return False
    return bool(np.isfinite(parse_numbers(values[:_NUMBER_PROBES]).values).mean() > 0.5)


def _candidate_formats(column: ColumnProfile, *, is_certain: bool) -> list[str]:
    """Return the units and patterns that are worth trying on a column, the preferred one first.

    Numbers need evidence that they are times. The user's word (`is_certain`) counts as a name with a word of _STAMPS.

        format                  evidence
        auto, digit patterns    a word of _TIMES in the name, or values like Unix times; the others need this too
        excel                   values in the range of Excel days, and a word of _STAMPS, a date's name or rising values
        s                       a word of _STAMPS, or rising values in a column that is named just "time"
    """
    numbers = column.numbers
    if numbers is None:
        has_dates = any(map(_DATE_START.match, column.values[:_DATE_PROBES]))
        return ["auto", *DATE_PATTERNS] if has_dates else ["auto"]
    if column.is_id and not is_certain:
        return []

    steps = np.diff(numbers[~np.isnan(numbers)])
    is_rising = len(steps) > 0 and bool((steps >= 0).mean() > _RISING_SHARE)
    low, high = np.nanquantile(numbers, _RANGE_QUANTILES)
    has_time_word = is_certain or column.name_has_any_word(_TIMES)
    if not has_time_word and not _looks_like_unix_time(column, low, high, is_rising=is_rising):
        return []

    # DIGIT_PATTERNS has the formats of dates that are written as digits alone, by their length.
    formats = ["auto", *DIGIT_PATTERNS.get(len(column.values[0]), ())]
    has_stamp_word = is_certain or column.name_has_any_word(_STAMPS)
    # A date's name is like order_date, paid_at or event_time. Others, such as response_time, may be those of durations.
    has_date_name = (
        column.name_has_any_word(word_set("date at")) or set(column.words) <= _TIMES | _EVENTS
    )
    are_excel_days = _FIRST_EXCEL_DAY < low <= high < min(_LAST_EXCEL_DAY, low + _MOST_EXCEL_DAYS)
    if are_excel_days and (has_stamp_word or has_date_name or is_rising):
        formats.append("excel")
    if has_stamp_word or (column.words == ("time",) and is_rising):
        formats.append("s")  # seconds since the log began
    return formats


def holds_evident_times(column: ColumnProfile) -> bool:
    """Return whether a column holds times, unless only the size of its numbers suggests so. IDs can have that size."""
    has_evidence = column.numbers is None or column.name_has_any_word(_TIMES)
    return has_evidence and parse_times(column) is not None


def _looks_like_unix_time(
    column: ColumnProfile, low: float, high: float, *, is_rising: bool
) -> bool:
    """Return whether numbers from `low` to `high` are large and close together, as times since 1970 are."""
    if not (low > _SECONDS_IN_1973 and high < _LATEST_TO_EARLIEST * low):
        return False
    if is_rising:
        return True

    # Unsorted numbers of nine digits are more often account numbers than times before 2001.
    has_real_name = re.search(r"[^\W\d_]{2}", column.name)  # unlike c3
    if high < _SECONDS_IN_2001 and has_real_name:
        return False
    return len(column.values) > _MOST_CODES
