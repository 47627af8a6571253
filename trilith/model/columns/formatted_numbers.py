"""Parse human-formatted numbers: units, currencies, percentages, thousands separators and non-ASCII digits.

Only unambiguous forms are parsed. "1,234" could mean 1234 or 1.234, and "(5)" could mean -5.
"""

from __future__ import annotations

import re
import unicodedata
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import to_string_list
from trilith.model.columns.values import as_strings, python_value

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.base.arrays import F64, Bool
    from trilith.model.columns.arrow import Column

# The Unicode minus sign, the Arabic decimal and thousands separators, and the fullwidth dot.
_SIGNS = str.maketrans({"\u2212": "-", "\u066b": ".", "\u066c": ",", "\uff0e": "."})
_CURRENCIES = "$€£¥₹₩₽₺₴₪₫฿"
_CODES = (
    "USD|EUR|GBP|JPY|CNY|INR|CAD|AUD|NZD|CHF|SEK|NOK|DKK|PLN|CZK|HUF|RON|BGN|TRY|UAH|RUB|BRL|MXN|ARS|CLP|COP|"
    "PEN|ZAR|NGN|KES|EGP|MAD|AED|SAR|ILS|PKR|BDT|IDR|MYR|PHP|SGD|THB|VND|HKD|TWD|KRW"
)
# A currency at either end of a price.
CURRENCY = f"^(?:[{_CURRENCIES}] ?|(?:{_CODES}) )|[ \u00a0]?(?:[{_CURRENCIES}]|{_CODES})$"
# No two parts of a pattern can match the same digit, which prevents quadratic backtracking.
_PLAIN = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?")
# A decimal digit that is not ASCII.
_OTHER_DIGITS = re.compile(r"[^\D0-9]")
# If both separators occur, the last one is the decimal separator, as in 1,234.5 and 1.234,5.
_DOT_LAST = re.compile(r"[+-]?[1-9]\d{0,2}(?:,\d{2,3})*,\d{3}\.\d*")
_COMMA_LAST = re.compile(r"[+-]?[1-9]\d{0,2}(?:\.\d{3})+,\d*")
# Ambiguous numbers, such as 1,234 or 12 345 or (5).
_AMBIGUOUS = re.compile(r"\(?[+-]?\d+(?:[,' _\u00a0\u202f]\d+)*(?:\.\d*)?[-)]?")
# The setting that reads numbers with a unit, such as "#,###.# km" or "€#.###,#". Its groups are the prefix, the
# decimal comma if there is one, and the suffix.
NUMBER_FORMAT = re.compile(r"([^#]*)#(?:,###\.|\.###(,))#([^#]*)")
# A number with a unit before it (group 1) or after it (group 2). Letters directly before digits, as in "u12", make an ID.
_WITH_UNIT = re.compile(
    r"([^\d\s#]{1,3} |[A-Z]*[$€£¥₹])?[-+]?\d(?:[\d.,'\s]*\d)?(\s?[^\d#]{1,12}[23]?)?"
)
# The text that may remain without the unit: a number with optional thousands separators, or a missing value.
_NUMBER = re.compile(r"[-+]?(?:[1-9]\d{0,2}(?:[,'\s]\d{2,3})*[,'\s]\d{3}|\d+)(?:\.\d+)?|null|nan|")


def parse_formatted_numbers(column: Column) -> F64:
    """Parse a string column of formatted numbers as float64[n], with NaN for invalid or ambiguous ones."""
    texts = to_string_list(column)
    numbers = {text: parse_formatted_number(text) for text in set(texts) if text}
    return np.array([numbers.get(text or "") for text in texts], np.float64)


def ambiguous_number_mask(column: Column, among: Bool) -> Bool:
    """Return a mask of the rows in `among` (bool[n]) that hold an ambiguous number."""
    is_ambiguous = np.zeros(len(among), np.bool_)
    for row in np.flatnonzero(among).tolist():
        text = python_value(column[row])
        is_ambiguous[row] = isinstance(text, str) and is_ambiguous_number(text)
    return is_ambiguous


def parse_formatted_number(text: str) -> float | None:
    """Parse a formatted number, or return None if it is invalid or ambiguous."""
    plain = _to_ascii_digits(text)
    is_percentage = plain.endswith("%")
    sign = plain[:1] if plain[:1] in ("-", "+") else ""
    bare = plain[len(sign) :].removesuffix("%").strip()
    if not is_percentage:
        bare = re.sub(CURRENCY, "", bare, count=1).strip()
    if sign and bare[:1] in ("-", "+"):
        return None

    digits = sign + bare
    if _DOT_LAST.fullmatch(digits):
        digits = digits.replace(",", "")
    elif _COMMA_LAST.fullmatch(digits):
        digits = digits.replace(".", "").replace(",", ".")
    elif not _PLAIN.fullmatch(digits):
        return None

    if not is_percentage:
        return float(digits)
    if "e" in digits.lower():
        return float(digits) / 100
    return float(f"{digits}e-2")  # 12.3 / 100 is not 0.123


def is_ambiguous_number(text: str) -> bool:
    """Return whether a string that parse_formatted_number() rejected looks like an ambiguous number."""
    plain = _to_ascii_digits(text).strip("%" + _CURRENCIES).strip()
    return _AMBIGUOUS.fullmatch(plain) is not None


def _to_ascii_digits(text: str) -> str:
    """Convert decimal digits of any script to ASCII. Superscripts and fractions are unchanged."""
    bare = text.strip().translate(_SIGNS)
    if bare.isascii():
        return bare
    return _OTHER_DIGITS.sub(lambda digit: str(unicodedata.decimal(digit[0])), bare)


def remove_units(column: Column, number_format: str) -> Column:
    """Rewrite the strings that fit a format as plain numbers. Others, as with another unit, stay unchanged."""
    texts = to_string_list(as_strings(column)[0])
    plain = {text: _remove_unit(text, number_format) for text in {*texts} if text}
    return pa.array([plain.get(text or "") or text for text in texts], pa.string())


def infer_number_format(texts: Collection[str]) -> str | None:
    """Return the format that fits all of these distinct strings, or None."""
    # Prefer a string that starts with a digit. The second key makes the choice independent of the order.
    sample = max(texts, key=lambda text: (text[0].isdigit(), text), default="")
    match = _WITH_UNIT.fullmatch(sample)
    if match is None or not any(match.groups()):
        return None

    # If both formats fit, three digits follow every separator, so it separates thousands. That reading comes first:
    # "1,234 km" gets the format with a decimal point, and "1.234 km" the one with a decimal comma.
    prefix, suffix = match.groups(default="")
    formats = [f"{prefix}#,###.#{suffix}", f"{prefix}#.###,#{suffix}"]
    if any(re.search(r"\d\.\d", text) for text in texts):
        formats.reverse()

    for form in formats:
        if all(text.isdecimal() or _remove_unit(text, form) for text in texts):
            return form
    return None


def _remove_unit(text: str, number_format: str) -> str | None:
    """Return a string as a plain number, or None if it lacks the format's unit or is no number."""
    before, decimal_comma, after = map(str.strip, NUMBER_FORMAT.findall(number_format)[0])
    digits = text.strip().removeprefix(before).removesuffix(after).strip()
    if digits == text.strip():
        return None

    if decimal_comma:
        digits = digits.translate(str.maketrans(",.", ".,"))
    if not _NUMBER.fullmatch(digits):
        return None
    # A unit without any digits is a missing value.
    return re.sub(r"[,'\s]", "", digits or "nan")
