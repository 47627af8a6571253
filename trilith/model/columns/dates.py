"""Read dates as numbers. Unlike event times, they may be before 1970."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.units import timestamp_us
from trilith.model.columns.arrow import to_string_list
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from trilith.model.columns.arrow import Column

# Excel stores a date as a serial number of days. This is the number of 1970-01-01.
_EXCEL_DAY_OF_1970 = 25_569


def dates_to_seconds(column: Column, pattern: str) -> Column:
    """Return a column as strings, in which each date is replaced with its seconds since 1970."""
    texts = to_string_list(as_strings(column)[0])
    seconds = {text: date_seconds(text, pattern) for text in {*texts} if text}
    numbers = {text: str(number) for text, number in seconds.items() if number is not None}
    return pa.array([numbers.get(text or "", text) for text in texts], pa.string())


def date_seconds(text: str, pattern: str) -> int | None:
    """Parse a date in a strptime pattern, ISO 8601 or RFC 2822, or a year. Return None for other text.

    The result is in seconds since 1970. The pattern "excel" also accepts Excel's serial days, if they have five digits.
    """
    text = text.strip().removesuffix(" UTC")
    if pattern == "excel" and re.fullmatch(r"\d{5}(\.\d+)?", text):
        return round((float(text) - _EXCEL_DAY_OF_1970) * 86_400)

    forms = [pattern]
    if len(text) <= len("YYYY-MM"):
        forms += ["%Y-%m", "%Y"]
    for form in forms:
        with suppress(ValueError):
            return timestamp_us(datetime.strptime(text, form)) // 1_000_000  # noqa: DTZ007  # UTC by default

    if text.isdecimal():  # ISO 8601 would read a number of eight digits as a date
        return None
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        with suppress(ValueError, OverflowError):
            return timestamp_us(parse(text)) // 1_000_000
    return None
