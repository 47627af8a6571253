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
NO_TIME = -1
AUTO, ISO, EXCEL = "auto", "iso", "excel"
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
# Excel counts days from the end of 1899, and has a 29 February 1900.
_EXCEL_1970, _MS_OF_DAY = 25_569, 86_400_000
_DAY_US = (86_400_000_000, 1)
# From 1973 on, milliseconds have 12 digits or more, microseconds 15 and nanoseconds 18; seconds have
# 11 at most until the year 5138.
_AUTO = (
    (0, 10**11, "s"),
    (10**11, 10**14, "ms"),
    (10**14, 10**17, "us"),
    (10**17, (1 << 63) - 1, "ns"),
)
# Numbers of 8 and 14 digits that are dates: 20240103, 20240103101112.
_FIRST_DAY, _LAST_DAY = 1990_01_01, 2105_12_31
_SECONDS_OF_DAY = 1_000_000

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
_USUAL = (
    "%a %b %d %H:%M:%S %Y",
    "%a %b %d %H:%M:%S %Z %Y",
    "%d/%b/%Y:%H:%M:%S %z",
    "%Y-%m-%d %I:%M:%S %p",
    "%Y-%m-%d %I:%M %p",
)
_HALF = re.compile(r".*[ap]\.?m\.?", re.IGNORECASE)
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
        return _local_to_utc(_parse_int_times(column.view(pa.int32()), _DAY_US), zone)
    if pt.is_date64(kind):
        return _local_to_utc(_parse_int_times(column.view(pa.int64()), UNITS["ms"]), zone)
    if pt.is_timestamp(kind):
        times = _parse_int_times(column.view(pa.int64()), UNITS[str(getattr(kind, "unit", ""))])
        return times if getattr(kind, "tz", None) else _local_to_utc(times, zone)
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
    """Convert whole seconds or milliseconds, or a datetime, like parse_times(). Return None for other values."""
    found = NO_TIME
    if isinstance(value, datetime) and value == value and "%" not in unit:  # NaT
        since = (value if value.tzinfo else value.replace(tzinfo=UTC)) - _EPOCH
        found = since // timedelta(microseconds=1)
    elif isinstance(value, int | float | np.integer) and value % 1 == 0 and value > _LAST_DAY:
        # Numbers of 14 digits may spell a date.
        by_digits = "s" if value < _AUTO[0][1] else "ms" if value < 10**13 else ""
        if (unit := by_digits if unit == AUTO else unit) in ("s", "ms"):
            found = int(value) * UNITS[unit][0]
    return found if 0 <= found < LIMIT_US else None


def parse_times_with_pattern(column: Column, pattern: TimePattern, zone: Zone | None = None) -> I64:
    """Convert a column to times like parse_times(), parsing strings with a strptime pattern."""
    if pt.is_timestamp(column.type) or pt.is_date(column.type):
        return parse_times(column, zone=zone)
    return pattern.read(as_strings(column)[0], zone)


def _parse_excel_times(column: Column, zone: Zone | None) -> I64:
    days = parse_numbers(column).values
    times = parse_times(column, ISO, zone)
    # Excel cells are only precise to about a millisecond.
    since_1970 = np.rint((days - _EXCEL_1970) * _MS_OF_DAY)
    rows = np.flatnonzero((since_1970 >= 0) & (since_1970 < LIMIT_US // 1_000))
    times[rows] = _local_to_utc(since_1970[rows].astype(np.int64) * 1_000, zone)
    return times


def _local_to_utc(times: I64, zone: Zone | None) -> I64:
    return times if zone is None else np.where(times < 0, times, zone.to_utc_us(times))


def _parse_int_times(column: Column, unit: str | tuple[int, int], zone: Zone | None = None) -> I64:
    words = to_int64_filled(column)
    if pt.is_uint64(column.type):  # large ones would be negative
        words = np.where(words < 0, np.int64(NO_TIME), words)
    times = _integers_to_us(words, unit, zone)
    return np.where(null_mask(column), np.int64(NO_TIME), times) if column.null_count else times


def _integers_to_us(words: I64, unit: str | tuple[int, int], zone: Zone | None = None) -> I64:
    """Convert integers (int64[n]) in the given unit to microseconds."""
    if isinstance(unit, str):
        if unit == AUTO:
            return _auto_unit_to_us(words, zone)
        unit = UNITS[unit]
    many, few = unit
    good = (words >= 0) & (words < LIMIT_US // many * few)
    if good.all():
        return words * many // few if few > 1 else words * many
    return np.where(good, np.where(good, words, 0) * many // few, np.int64(NO_TIME))


def _auto_unit_to_us(words: I64, zone: Zone | None) -> I64:
    if not len(words):
        return words
    low = int(words.min())
    high = int(words.max())
    if low > _LAST_DAY and high < _AUTO[0][1]:
        return _integers_to_us(words, "s")
    times = np.full(len(words), NO_TIME, np.int64)
    for unit, mine in _split_by_unit(words, AUTO):
        times[mine] = _integers_to_us(words[mine], unit)
    return _apply_yyyymmdd_dates(words, times, zone)


def _split_by_unit(numbers: I64 | F64, unit: str) -> Iterator[tuple[str, Bool]]:
    """Yield each unit with a mask of the non-negative numbers that are in that unit."""
    if unit != AUTO:
        yield unit, numbers >= 0
        return
    for least, below, name in _AUTO:
        yield name, (numbers >= least) & (numbers < below)


def _apply_yyyymmdd_dates(words: I64, times: I64, zone: Zone | None) -> I64:
    """Replace the times of integers that spell a date, such as 20240103."""
    long = words >= _FIRST_DAY * _SECONDS_OF_DAY
    days = np.where(long, words // _SECONDS_OF_DAY, words)
    rows = np.flatnonzero((days >= _FIRST_DAY) & (days <= _LAST_DAY))
    if not len(rows):
        return times
    day = days[rows]
    clock = np.where(long[rows], words[rows] % _SECONDS_OF_DAY, 0)
    month = ((day // 10_000 - 1970) * 12 + day // 100 % 100 - 1).astype("M8[M]")
    date = month.astype("M8[D]") + (day % 100 - 1)
    hours = clock // 10_000
    minutes = clock // 100 % 100
    seconds = clock % 100
    valid = (day // 100 % 100 - 1 < 12) & (date.astype("M8[M]") == month)
    valid &= (day // 100 % 100 > 0) & (hours < 24) & (minutes < 60) & (seconds < 60)
    of_day = (hours * 60 + minutes) * 60 + seconds
    found = (date.astype(np.int64) * 86_400 + of_day) * 1_000_000
    times[rows[valid]] = _local_to_utc(found[valid], zone)
    return times


def _parse_float_times(column: Column, unit: str, zone: Zone | None = None) -> I64:
    wide: Any = column.cast(pa.float64())
    values: F64 = wide.to_numpy(zero_copy_only=False)
    many, few = UNITS.get(unit, (1, 1))
    # In this range, the products of whole numbers are exact too.
    if many > few and values.min(initial=0) >= 0 and values.max(initial=0) < LIMIT_US // many:
        return np.rint(values * many).astype(np.int64)
    valid = (values >= 0) & (values < 2.0**63)  # False for NaN
    values = np.where(valid, values, NO_TIME)
    whole = np.trunc(values)
    times = _integers_to_us(whole.astype(np.int64), unit, zone)
    if (values == whole).all():
        return times
    for name, mine in _split_by_unit(values, unit):
        many, few = UNITS[name]
        parts = np.flatnonzero(mine & (values != whole) & (times != NO_TIME))
        if many > few:  # ignore fractions of a microsecond
            times[parts] = np.rint(values[parts] * many).astype(np.int64)
    return times


def _parse_string_times(column: Column, unit: str, zone: Zone | None) -> I64:
    times = np.full(len(column), NO_TIME, np.int64)
    rows = np.arange(len(column))
    if unit != ISO and len(column):
        words = np.empty(len(column), np.int64)
        other = np.empty(len(column), np.bool_)
        others = parse_integers(*text_buffers(column), words, other)
        times = np.where(other, np.int64(NO_TIME), _integers_to_us(words, unit, zone))
        if not others:
            return (
                np.where(null_mask(column), np.int64(NO_TIME), times)
                if column.null_count
                else times
            )
        rows = np.flatnonzero(other)
        decimals = np.empty(len(column))
        if not (column.null_count or parse_decimals(*text_buffers(column), decimals, other)):
            times[rows] = _parse_float_times(pa.array(decimals[rows]), unit, zone)
            return times
    rest = trim_and_nullify_blanks(column if len(rows) == len(column) else take_rows(column, rows))
    times[rows] = _parse_formatted_times(rest, unit, zone)
    return np.where(null_mask(column), np.int64(NO_TIME), times) if column.null_count else times


def _parse_formatted_times(column: Column, unit: str, zone: Zone | None) -> I64:
    """Parse strings that are not integers, trying each format on those still unparsed."""
    if unit != ISO:
        try:
            return _parse_float_times(column.cast(pa.float64()), unit, zone)
        except pa.ArrowInvalid:
            pass
    times = _parse_iso_times(column, zone)
    left = np.flatnonzero((times == NO_TIME) & ~null_mask(column))
    if len(left) and unit != ISO:
        numbers, _ = cast_or_null(take_rows(column, left), pa.float64(), _NUMBER)
        times[left] = _parse_float_times(numbers, unit, zone)
        left = left[times[left] == NO_TIME]
    if len(left):
        respelled: Any = take_rows(column, left)
        for pattern, by in _SPELLINGS:
            respelled = pc.replace_substring_regex(respelled, pattern, by)
        times[left] = _parse_iso_times(respelled, zone)
        for row, text in zip(left.tolist(), respelled.to_pylist(), strict=True):
            if times[row] == NO_TIME:
                times[row] = _parse_time_string(text, zone)
        left = left[times[left] == NO_TIME]
    for pattern in _USUAL:
        if len(left):
            times[left] = compile_time_pattern(pattern).read(take_rows(column, left), zone)
            left = left[times[left] == NO_TIME]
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
            read, _ = cast_or_null(part, pa.timestamp("us", "UTC" if has_zone else None), _DATE)
            found = _parse_int_times(read.cast(pa.int64()), UNITS["us"])
            times[rows] = found if has_zone else _local_to_utc(found, zone)
    return times


def _parse_time_string(text: str, zone: Zone | None) -> int:
    """Parse one ISO 8601 or email date, optionally followed by a zone name, using Python."""
    named = None if _HALF.fullmatch(text) else _NAMED_ZONE.fullmatch(text)
    tz = find_zone(named[2], zone) if named else zone
    if named and tz is None:
        return UNKNOWN_ZONE
    text = named[1] if named else text
    try:
        when = (
            parsedate_to_datetime(text) if _MAIL.fullmatch(text) else datetime.fromisoformat(text)
        )
        time = timestamp_us(when)
    except (ValueError, OverflowError):
        return NO_TIME
    if when.tzinfo is None and tz is not None:
        time = int(tz.to_utc_us(np.array([time]))[0])
    return time if 0 <= time < LIMIT_US else NO_TIME
