"""Convert a column of any type to microseconds since the Unix epoch."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.units import timestamp_us
from trilith.model.columns.arrow import (
    cast_or_null,
    null_mask,
    take_rows,
    text_buffers,
    to_int64_filled,
    to_simplest_type,
    trim_and_nullify_blanks,
)
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.time_patterns import UNKNOWN_ZONE, compile_time_pattern
from trilith.model.columns.values import as_strings
from trilith.model.columns.zone_names import ZONE_NAME, find_zone
from trilith.model.kernels.numbers import parse_decimals, parse_integers

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import F64, I64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.time_patterns import TimePattern
    from trilith.model.columns.zones import Zone

# Table rows store their last-seen second in 32 bits, which covers 1970 to 2106.
LIMIT_US = (1 << 32) * 1_000_000
# The result for a missing or invalid time. It must equal time_patterns.UNREADABLE. A time with an ambiguous zone name
# gives UNKNOWN_ZONE instead, which is negative too.
NO_TIME = -1
AUTO = "auto"
ISO = "iso"
EXCEL = "excel"
# Each unit in microseconds, as (numerator, denominator).
UNITS: Mapping[str, tuple[int, int]] = MappingProxyType(
    {
        "s": (1_000_000, 1),
        "ms": (1_000, 1),
        "us": (1, 1),
        "ns": (1, 1_000),
        "min": (60_000_000, 1),
        "d": (86_400_000_000, 1),
    }
)
# Excel counts days from the end of 1899, and has a 29 February 1900. This is its number for 1970-01-01.
_EXCEL_1970 = 25_569
_MS_OF_DAY = 86_400_000
# From 1973 on, milliseconds have 12 digits or more, microseconds 15 and nanoseconds 18; seconds have
# 11 at most until the year 5138.
_LEAST_MS = 10**11
# Each entry has an inclusive lower bound, an exclusive upper bound, and the unit that AUTO gives such numbers.
_UNIT_RANGES = (
    (0, _LEAST_MS, "s"),
    (_LEAST_MS, 10**14, "ms"),
    (10**14, 10**17, "us"),
    (10**17, (1 << 63) - 1, "ns"),
)
# Numbers of 8 and 14 digits that are dates: 20240103, 20240103101112.
_FIRST_DAY = 1990_01_01
_LAST_DAY = 2105_12_31
# In YYYYMMDDhhmmss, the date is multiplied by this.
_CLOCK_FACTOR = 1_000_000

_ZONE = r"(?:[Zz]|[+-]\d\d:?(?:\d\d)?)$"
_DATE = r"^\d{4}-\d\d-\d\d"
_NUMBER = r"^\d+\.?\d*(?:[eE][+]?\d+)?$"
# Rewrite rules from common spellings to ISO 8601.
_SPELLINGS = (
    (r"^(\d{4})/(\d\d?)/(\d\d?)", r"\1-\2-\3"),
    # Spreadsheets drop the leading zero of the month, the day and the hour.
    (r"^(\d{4})-(\d-)", r"\1-0\2"),
    (r"^(\d{4}-\d\d)-(\d(?:[ T]|$))", r"\1-0\2"),
    (r"^(\d{4}-\d\d-\d\d)[ T](\d:)", r"\1 0\2"),
    (r"(:\d\d),(\d+)", r"\1.\2"),
    (r"^(\d{4}-.*:[\d.]+) (Z|[+-]\d\d)", r"\1\2"),
    (r"^(\d{4}-.*:[\d.]+) ?(?:UTC|GMT)$", r"\1Z"),
)
_MAIL = re.compile(r"(?:[A-Z][a-z]{2}, )?\d{1,2} [A-Z][a-z]{2} \d{4} \d\d:\d\d.*")
# The time formats of C, Java, Twitter and Apache, and 12-hour clocks after an unambiguous date.
_COMMON_PATTERNS = (
    "%a %b %d %H:%M:%S %Y",
    "%a %b %d %H:%M:%S %Z %Y",
    "%d/%b/%Y:%H:%M:%S %z",
    "%Y-%m-%d %I:%M:%S %p",
    "%Y-%m-%d %I:%M %p",
)
_AM_OR_PM = re.compile(r".*[ap]\.?m\.?", re.IGNORECASE)
_NAMED_ZONE = re.compile(rf"(.*:\d\d(?:\.\d+)?) ?\(?({ZONE_NAME})\)?")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def parse_times(column: Column, unit: str = AUTO, zone: Zone | None = None) -> I64:
    """Convert a column to microseconds since 1970 (int64[n]). Invalid or out-of-range times are negative.

    unit: How to read numbers: one of UNITS, AUTO (by digit count), EXCEL (serial days) or ISO (only dates
        such as 20240103). Strings may be numbers, ISO 8601 and its common variants, or email dates.
    zone: The time zone of values that have none. The default is UTC.
    """
    column = to_simplest_type(column)
    kind = column.type
    if pt.is_date32(kind):
        return _local_to_utc(_parse_int_times(column.view(pa.int32()), UNITS["d"]), zone)
    if pt.is_date64(kind):
        return _local_to_utc(_parse_int_times(column.view(pa.int64()), UNITS["ms"]), zone)
    if isinstance(kind, pa.TimestampType):
        times = _parse_int_times(column.view(pa.int64()), UNITS[kind.unit])
        return times if kind.tz else _local_to_utc(times, zone)

    if unit == EXCEL:
        return _parse_excel_times(column, zone)
    if unit != ISO and pt.is_integer(kind):
        return _parse_int_times(column, unit, zone)
    if unit != ISO and pt.is_floating(kind):
        return _parse_float_times(column, unit, zone)

    if pt.is_boolean(kind) or pt.is_nested(kind) or pt.is_duration(kind) or pt.is_time(kind):
        return np.full(len(column), NO_TIME, np.int64)
    column, _ = as_strings(column)
    return _parse_string_times(column, unit, zone)


def scalar_time_us(value: object, unit: str) -> int | None:
    """Convert whole seconds or milliseconds, or a datetime, like parse_times(). Return None for other values.

    None does not mean that the value is invalid. For example, parse_times() may read a number up to _LAST_DAY as a date.
    """
    time_us = NO_TIME
    if isinstance(value, datetime):
        # `unit` may also be a strptime pattern, which this function does not handle.
        is_pattern = "%" in unit
        if value == value and not is_pattern:  # pandas' NaT differs from itself
            aware = value if value.tzinfo else value.replace(tzinfo=UTC)
            time_us = (aware - _EPOCH) // timedelta(microseconds=1)
    elif isinstance(value, int | float | np.integer) and value % 1 == 0 and value > _LAST_DAY:
        if unit == AUTO and value < 10**13:  # numbers of 14 digits may spell a date
            unit = "s" if value < _LEAST_MS else "ms"
        if unit in ("s", "ms"):
            time_us = int(value) * UNITS[unit][0]
    return time_us if 0 <= time_us < LIMIT_US else None


def parse_times_with_pattern(column: Column, pattern: TimePattern, zone: Zone | None = None) -> I64:
    """Convert a column to times like parse_times(), parsing strings with a strptime pattern."""
    if pt.is_timestamp(column.type) or pt.is_date(column.type):
        return parse_times(column, zone=zone)
    return pattern.read(as_strings(column)[0], zone)


def _parse_excel_times(column: Column, zone: Zone | None) -> I64:
    days = parse_numbers(column).values
    times = parse_times(column, ISO, zone)
    # Excel cells are only precise to about a millisecond.
    ms_since_1970 = np.rint((days - _EXCEL_1970) * _MS_OF_DAY)
    rows = np.flatnonzero((ms_since_1970 >= 0) & (ms_since_1970 < LIMIT_US // 1_000))
    times[rows] = _local_to_utc(ms_since_1970[rows].astype(np.int64) * 1_000, zone)
    return times


def _local_to_utc(times: I64, zone: Zone | None) -> I64:
    return times if zone is None else np.where(times < 0, times, zone.to_utc_us(times))


def _parse_int_times(column: Column, unit: str | tuple[int, int], zone: Zone | None = None) -> I64:
    integers = to_int64_filled(column)
    if pt.is_uint64(column.type):  # large ones would be negative
        integers = np.where(integers < 0, np.int64(NO_TIME), integers)
    return _mask_nulls(_integers_to_us(integers, unit, zone), column)


def _mask_nulls(times: I64, column: Column) -> I64:
    return np.where(null_mask(column), np.int64(NO_TIME), times) if column.null_count else times


def _integers_to_us(integers: I64, unit: str | tuple[int, int], zone: Zone | None = None) -> I64:
    """Convert integers (int64[n]) in the given unit to microseconds, with NO_TIME if out of range.

    unit: AUTO, a key of UNITS, or a value of UNITS.
    zone: Applies only to the integers that AUTO reads as dates, such as 20240103.
    """
    if isinstance(unit, str):
        if unit == AUTO:
            return _auto_unit_to_us(integers, zone)
        unit = UNITS[unit]

    numerator, denominator = unit
    in_range = (integers >= 0) & (integers < LIMIT_US // numerator * denominator)
    if in_range.all():
        return integers * numerator // denominator if denominator > 1 else integers * numerator
    without_overflows = np.where(in_range, integers, 0)
    return np.where(in_range, without_overflows * numerator // denominator, np.int64(NO_TIME))


def _auto_unit_to_us(integers: I64, zone: Zone | None) -> I64:
    """Convert integers to microseconds, each in the unit that its size suggests, or as the date that it spells."""
    if not len(integers):
        return integers
    low = int(integers.min())
    high = int(integers.max())
    are_all_seconds = low > _LAST_DAY and high < _LEAST_MS
    if are_all_seconds:
        return _integers_to_us(integers, "s")

    times = np.full(len(integers), NO_TIME, np.int64)
    for unit, has_unit in _split_by_unit(integers, AUTO):
        times[has_unit] = _integers_to_us(integers[has_unit], unit)
    return _apply_yyyymmdd_dates(integers, times, zone)


def _split_by_unit(numbers: I64 | F64, unit: str) -> Iterator[tuple[str, Bool]]:
    """Yield each unit with a mask of the non-negative numbers that are in that unit."""
    if unit != AUTO:
        yield unit, numbers >= 0
        return
    for least, below, name in _UNIT_RANGES:
        yield name, (numbers >= least) & (numbers < below)


def _apply_yyyymmdd_dates(integers: I64, times: I64, zone: Zone | None) -> I64:
    """Replace the times of integers that spell a date, such as 20240103."""
    has_clock = integers >= _FIRST_DAY * _CLOCK_FACTOR
    days = np.where(has_clock, integers // _CLOCK_FACTOR, integers)
    rows = np.flatnonzero((days >= _FIRST_DAY) & (days <= _LAST_DAY))
    if not len(rows):
        return times

    year = days[rows] // 10_000
    month = days[rows] // 100 % 100
    day = days[rows] % 100
    # M8[M] counts months since 1970, and M8[D] days.
    month_start = ((year - 1970) * 12 + month - 1).astype("M8[M]")
    date = month_start.astype("M8[D]") + (day - 1)
    # A day that the month does not have lands in another month.
    is_date = (month >= 1) & (month <= 12) & (date.astype("M8[M]") == month_start)

    clock = np.where(has_clock[rows], integers[rows] % _CLOCK_FACTOR, 0)
    hours = clock // 10_000
    minutes = clock // 100 % 100
    seconds = clock % 100
    valid = is_date & (hours < 24) & (minutes < 60) & (seconds < 60)

    of_day = (hours * 60 + minutes) * 60 + seconds
    local_us = (date.astype(np.int64) * 86_400 + of_day) * 1_000_000
    times[rows[valid]] = _local_to_utc(local_us[valid], zone)
    return times


def _parse_float_times(column: Column, unit: str, zone: Zone | None = None) -> I64:
    """Convert floats in AUTO or one of UNITS to microseconds, with NO_TIME if null or out of range."""
    wide: Any = column.cast(pa.float64())
    values: F64 = wide.to_numpy(zero_copy_only=False)
    # AUTO gets the ratio 1, and so skips the fast path, which is only for units above a microsecond.
    numerator, denominator = UNITS.get(unit, (1, 1))

    # In this range, the products of whole numbers are exact too.
    if (
        numerator > denominator
        and values.min(initial=0) >= 0
        and values.max(initial=0) < LIMIT_US // numerator
    ):
        return np.rint(values * numerator).astype(np.int64)

    # Convert the whole parts exactly, as integers. Then recompute the valid times that have a fraction.
    valid = (values >= 0) & (values < 2.0**63)  # False for NaN
    values = np.where(valid, values, NO_TIME)
    whole = np.trunc(values)
    times = _integers_to_us(whole.astype(np.int64), unit, zone)
    if (values == whole).all():
        return times

    for name, has_unit in _split_by_unit(values, unit):
        numerator, denominator = UNITS[name]
        fractional = np.flatnonzero(has_unit & (values != whole) & (times != NO_TIME))
        if numerator > denominator:  # ignore fractions of a microsecond
            times[fractional] = np.rint(values[fractional] * numerator).astype(np.int64)
    return times


def _parse_string_times(column: Column, unit: str, zone: Zone | None) -> I64:
    """Parse strings as integers, then as decimals, and the remaining ones as dates."""
    times = np.full(len(column), NO_TIME, np.int64)
    rows = np.arange(len(column))  # the rows that are not parsed yet
    if unit != ISO and len(column):
        integers = np.empty(len(column), np.int64)
        is_unparsed = np.empty(len(column), np.bool_)
        non_integers = parse_integers(*text_buffers(column), integers, is_unparsed)
        times = np.where(is_unparsed, np.int64(NO_TIME), _integers_to_us(integers, unit, zone))
        if not non_integers:
            return _mask_nulls(times, column)

        rows = np.flatnonzero(is_unparsed)
        decimals = np.empty(len(column))
        # Like parse_integers(), the kernel returns the number of strings that it could not parse.
        are_all_decimals = not column.null_count and not parse_decimals(
            *text_buffers(column), decimals, is_unparsed
        )
        if are_all_decimals:
            times[rows] = _parse_float_times(pa.array(decimals[rows]), unit, zone)
            return times

    rest = trim_and_nullify_blanks(column if len(rows) == len(column) else take_rows(column, rows))
    times[rows] = _parse_formatted_times(rest, unit, zone)
    return _mask_nulls(times, column)


def _parse_formatted_times(column: Column, unit: str, zone: Zone | None) -> I64:
    """Parse strings that are not integers, trying each format on those still unparsed."""
    # All strings may be numbers that the kernels do not parse, such as 1.7e9.
    if unit != ISO:
        try:
            return _parse_float_times(column.cast(pa.float64()), unit, zone)
        except pa.ArrowInvalid:
            pass

    times = _parse_iso_times(column, zone)
    unparsed = np.flatnonzero((times == NO_TIME) & ~null_mask(column))
    if len(unparsed) and unit != ISO:
        numbers, _ = cast_or_null(take_rows(column, unparsed), pa.float64(), _NUMBER)
        times[unparsed] = _parse_float_times(numbers, unit, zone)
        unparsed = unparsed[times[unparsed] == NO_TIME]

    # Rewrite common spellings as ISO 8601. Python then parses the strings that Arrow still rejects.
    if len(unparsed):
        respelled: Any = take_rows(column, unparsed)
        for pattern, replacement in _SPELLINGS:
            respelled = pc.replace_substring_regex(respelled, pattern, replacement)
        times[unparsed] = _parse_iso_times(respelled, zone)
        for row, text in zip(unparsed.tolist(), respelled.to_pylist(), strict=True):
            if times[row] == NO_TIME:
                times[row] = _parse_time_string(text, zone)
        unparsed = unparsed[times[unparsed] == NO_TIME]

    for pattern in _COMMON_PATTERNS:
        if len(unparsed):
            times[unparsed] = compile_time_pattern(pattern).read(take_rows(column, unparsed), zone)
            unparsed = unparsed[times[unparsed] == NO_TIME]
    return times


def _parse_iso_times(column: Column, zone: Zone | None) -> I64:
    """Parse ISO 8601 strings, with or without a zone, using Arrow."""
    flags: Any = pc.and_(
        pc.match_substring_regex(column, _ZONE), pc.match_substring(column, ":")
    ).fill_null(False)
    zoned: Bool = flags.to_numpy(zero_copy_only=False)

    times = np.full(len(column), NO_TIME, np.int64)
    for rows, has_zone in ((np.flatnonzero(zoned), True), (np.flatnonzero(~zoned), False)):
        if len(rows):
            part = column if len(rows) == len(column) else take_rows(column, rows)
            timestamps, _ = cast_or_null(
                part, pa.timestamp("us", "UTC" if has_zone else None), _DATE
            )
            parsed_us = _parse_int_times(timestamps.cast(pa.int64()), UNITS["us"])
            times[rows] = parsed_us if has_zone else _local_to_utc(parsed_us, zone)
    return times


def _parse_time_string(text: str, zone: Zone | None) -> int:
    """Parse one ISO 8601 or email date, optionally followed by a zone name, using Python."""
    # AM and PM are not zone names. In a match, group 1 is the time, and group 2 is the zone's name.
    zone_match = None if _AM_OR_PM.fullmatch(text) else _NAMED_ZONE.fullmatch(text)
    tz = find_zone(zone_match[2], zone) if zone_match else zone
    if zone_match and tz is None:
        return UNKNOWN_ZONE
    text = zone_match[1] if zone_match else text

    try:
        when = (
            parsedate_to_datetime(text) if _MAIL.fullmatch(text) else datetime.fromisoformat(text)
        )
        time = timestamp_us(when)
    except ValueError, OverflowError:
        return NO_TIME

    if when.tzinfo is None and tz is not None:
        time = int(tz.to_utc_us(np.array([time]))[0])
    return time if 0 <= time < LIMIT_US else NO_TIME
