"""The canonical string of a value, which is the same regardless of its data type or file format.

- Integers are digits: "12", also for 12.0, the decimal 12.00 and the string "12.0". Strings such as "1.2e+10"
  and "1.2E10" are expanded too. Other numbers print as Python's float64: "12.5", "1e-07".
- Booleans, and the strings True, TRUE, False and FALSE, become "true" or "false".
- Dates and midnight timestamps become "2024-01-03". Other timestamps become "2024-01-03 10:11:12.5", in UTC
  and without trailing zeros.
- Bytes are decoded as UTF-8, and a UUID becomes its 36 characters.
- Other strings are unchanged.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from types import MappingProxyType
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np
import pyarrow as pa

if TYPE_CHECKING:
    from collections.abc import Mapping

# An integer without leading zeros (group 1), optionally followed by a point and zeros.
_WHOLE = re.compile(r"(-?(?:0|[1-9][0-9]*))(?:\.0+)?")
# Large floats as C, Python, Arrow and Java print them. Without a plus or a point, 12e5 is an ID.
_EXPONENT = re.compile(r"-?[0-9](?:(?:\.[0-9]+)?e\+[0-9]{2,3}|\.[0-9]+E[0-9]{1,3})")
# A decimal fraction, whose decimals are group 1, or a number with a negative exponent.
FRACTION = re.compile(r"-?(?:(?:0|[1-9][0-9]{0,6})\.([0-9]+)|[1-9](?:\.[0-9]+)?[eE]-[0-3]?[0-9])")
# A code is an ID that looks like a fraction, such as 2401.12345, so all its digits matter. A fraction may be a code if
# it has at most this many decimals, or at least this size.
_CODE_DECIMALS = 6
_LEAST_CODE = 100_000
# From here on, float32 cannot hold every integer.
_FLOAT32_EXACT = 2.0**24
# Python prints smaller numbers with an exponent.
_LEAST_WITHOUT_EXPONENT = 1e-4
BOOLEANS: Mapping[str, str] = MappingProxyType(
    {"True": "true", "TRUE": "true", "False": "false", "FALSE": "false"}
)


def canonical_text(text: str) -> str:
    """Return the canonical form of the value that a string represents."""
    whole = _WHOLE.fullmatch(text)
    if whole is not None:
        return "0" if whole[1] == "-0" else whole[1]
    if _EXPONENT.fullmatch(text) and math.isfinite(float(text)):
        return as_string(float(text)) or text
    return BOOLEANS.get(text, text)


def is_integer_text(canonical: str) -> bool:
    """Return whether a canonical string is an integer."""
    return _WHOLE.fullmatch(canonical) is not None


def as_string(value: object) -> str | None:
    """Convert a Python value to its canonical string. Strings are returned unchanged.

    Returns None for None, NaN and NaT. Raises TypeError for an unsupported type, and UnicodeDecodeError for
    bytes that are not UTF-8.
    """
    if value is None or isinstance(value, str):
        return value
    if type(value) is float and value % 1 > 0:  # the checks below take longer than printing
        return repr(value)

    if isinstance(value, bool | np.bool_):
        return "true" if value else "false"
    if isinstance(value, int | np.integer):
        return _integer_digits(int(value))
    if isinstance(value, float | np.floating | Decimal):
        return _number_text(value)

    if isinstance(value, datetime):
        return _time_text(value)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(f"cannot convert a value of type {type(value).__name__} to a canonical string")


def _number_text(value: float | np.floating | Decimal) -> str | None:
    number = float(value)
    if math.isnan(number):
        return None
    if math.isinf(number):
        return repr(number)
    whole = int(value)
    return _integer_digits(whole) if whole == value else repr(number)


def _integer_digits(value: float) -> str:
    # Use Decimal, because Python does not print an int with more than 4,300 digits.
    return format(Decimal(int(value)), "f")


def _time_text(value: datetime) -> str | None:
    if str(value) == "NaT":  # pandas' missing timestamp is a datetime
        return None
    if value.tzinfo is not None:
        value = value.astimezone(UTC).replace(tzinfo=None)
    day, clock = value.isoformat(" ").split(" ")
    if clock == "00:00:00":
        return day
    return f"{day} {clock.rstrip('0') if '.' in clock else clock}"


@dataclass(frozen=True, kw_only=True)
class FractionRules:
    """The rules that equate a fraction's 32-bit and 64-bit forms (docs/reference/input-data.md#precision).

    For example, 0.1 as a float32 widens to 0.10000000149011612, and shorten() turns that back into 0.1. A fraction is
    shortened if it is exactly a float32, or if it has too many decimals to be a code. No rule applies unless
    `rounds_fractions` is set.
    """

    rounds_fractions: bool = False

    def round(self, values: Any) -> Any:
        """Round numbers to float32. Those from 2^24, such as timestamps, keep their digits."""
        rounded = np.array(values, np.float64)
        if self.rounds_fractions:
            is_small = abs(rounded) < _FLOAT32_EXACT
            rounded[is_small] = rounded[is_small].astype(np.float32)
        return rounded

    def shorten(self, values: Any) -> Any:
        """Replace fractions with their float32's shortest decimal, except for codes such as 2401.12345.

        values: float64[n]. The result is a new array.
        """
        values = values.copy()
        # Clipping turns large numbers into integers, so that they never count as too long.
        clipped = values.clip(-_LEAST_CODE, _LEAST_CODE)
        is_too_long_for_code = clipped.round(_CODE_DECIMALS) != clipped
        was_float32 = self.round(values) == values
        is_fraction = (np.floor(values) < values) & (abs(values) < _FLOAT32_EXACT)

        mask = is_fraction & (was_float32 | is_too_long_for_code)
        if self.rounds_fractions and mask.any():
            shortest = pa.array(values[mask].astype(np.float32)).cast(pa.string())
            values[mask] = shortest.cast(pa.float64())
        return values

    def canonical(self, text: str) -> str:
        """Return canonical_text() of a string, after the rule of shorten() if it is a fraction."""
        match = FRACTION.fullmatch(text) if self.rounds_fractions else None
        if match is None:
            return canonical_text(text)

        value = float(text)
        rounded = np.float32(value)
        decimals = match[1]  # None if the text has an exponent
        is_long = (
            not decimals or len(decimals) > _CODE_DECIMALS or abs(value) < _LEAST_WITHOUT_EXPONENT
        )
        is_too_long_for_code = is_long and abs(value) < _LEAST_CODE
        # The second test matches a float32 that was printed as a float64.
        if is_too_long_for_code or text == repr(float(rounded)):
            shortest = float(str(rounded)) + 0.0  # -0 becomes 0
            return repr(shortest).removesuffix(".0")
        return canonical_text(text)
