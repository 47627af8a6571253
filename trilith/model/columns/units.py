"""Read numbers that are written with a unit, such as "45,000 km", by a format such as "#,###.# km"."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.model.columns.arrow import Column

NUMBER_FORMAT = re.compile(r"([^#]*)#(?:,###\.|\.###(,))#([^#]*)")
# Letters directly before digits, as in "u12", make an ID.
_WITH_UNIT = re.compile(
    r"([^\d\s#]{1,3} |[A-Z]*[$€£¥₹])?[-+]?\d(?:[\d.,'\s]*\d)?(\s?[^\d#]{1,12}[23]?)?"
)
_NUMBER = re.compile(r"[-+]?(?:[1-9]\d{0,2}(?:[,'\s]\d{2,3})*[,'\s]\d{3}|\d+)(?:\.\d+)?|null|nan|")


def remove_units(column: Column, number_format: str) -> Column:
    """Rewrite the strings that fit a format as plain numbers. Others, as with another unit, stay unchanged."""
    texts = as_strings(column)[0].to_pylist()
    plain = {text: _remove_unit(text, number_format) for text in {*texts} if text}
    return pa.array([plain.get(text or "") or text for text in texts], pa.string())


def infer_number_format(texts: Collection[str]) -> str | None:
    """Return the format that fits all of these distinct strings, or None."""
    match = _WITH_UNIT.fullmatch(max(texts, key=lambda text: (text[0].isdigit(), text), default=""))
    if match is None or not any(match.groups()):
        return None
    formats = [f"{match[1] or ''}{digits}{match[2] or ''}" for digits in ("#,###.#", "#.###,#")]
    # If both formats fit, three digits follow every separator, so it separates thousands.
    for form in formats[::-1] if any(re.search(r"\d\.\d", text) for text in texts) else formats:
        if all(text.isdecimal() or _remove_unit(text, form) for text in texts):
            return form
    return None


def _remove_unit(text: str, number_format: str) -> str | None:
    before, decimal_comma, after = map(str.strip, NUMBER_FORMAT.findall(number_format)[0])
    digits = text.strip().removeprefix(before).removesuffix(after).strip()
    if digits == text.strip():
        return None
    digits = digits.translate(str.maketrans(",.", ".,")) if decimal_comma else digits
    return re.sub(r"[,'\s]", "", digits or "nan") if _NUMBER.fullmatch(digits) else None
