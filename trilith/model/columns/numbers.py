"""Convert a column of any type to float64."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.model.columns.arrow import (
    cast_or_null,
    empty_as_null,
    null_mask,
    nullify_where,
    take_rows,
    text_buffers,
    to_float64_filled,
    to_simplest_type,
    trim_and_nullify_blanks,
)
from trilith.model.columns.formatted_numbers import parse_formatted_numbers
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.values import as_strings
from trilith.model.kernels.numbers import parse_decimals

if TYPE_CHECKING:
    from trilith.base.arrays import F64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings

# The strings that Arrow parses as float64, including NaN and infinity.
_NUMBER = r"(?i)^[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|nan|inf|infinity)$"


@dataclass(frozen=True, slots=True)
class NumericColumn:
    """A column as read-only float64[n] values, with NaN where a value is missing or invalid.

    unreadable: A bool[n] mask of the values that are not numbers, or None. Values may be infinite.
    """

    values: F64
    unreadable: Bool | None = None

    @property
    def missing_mask(self) -> Bool:
        """bool[n], True where there is no value."""
        absent: Bool = np.isnan(self.values)
        return absent if self.unreadable is None else absent & ~self.unreadable


def parse_numbers(column: Column, missing: MissingStrings = USUAL_MISSING) -> NumericColumn:
    """Convert a column of integers, floats, decimals, booleans or strings to float64.

    Null, NaN, the empty string and missing-value markers are missing. Booleans become 0 or 1, also as
    strings. Surrounding whitespace is ignored, and unambiguous formatted numbers are parsed
    (model.columns.formatted_numbers).
    """
    column = to_simplest_type(column)
    kind = column.type
    if pt.is_string(kind) or pt.is_binary(kind):
        numbers = _parse_string_column(column, missing)
    elif pt.is_integer(kind) or pt.is_floating(kind) or pt.is_decimal(kind):
        numbers = NumericColumn(to_float64_filled(column))
    elif pt.is_boolean(kind) or pt.is_null(kind):
        narrow: Any = column.cast(pa.int8())
        numbers = NumericColumn(to_float64_filled(narrow))
    else:
        return NumericColumn(np.full(len(column), np.nan), ~null_mask(column))

    markers = missing_numbers(missing)
    if markers:
        absent = np.isin(numbers.values, markers)
        return NumericColumn(np.where(absent, np.nan, numbers.values), numbers.unreadable)
    return numbers


def parse_float_strings(column: Column, missing: MissingStrings) -> tuple[Column, Bool | None]:
    """Parse a string column as float64 with null for failures, and return a mask of those (or None)."""
    bare = trim_and_nullify_blanks(column)
    absent: Any = pc.is_in(bare, value_set=_missing_value_strings(missing))
    mask: Bool = absent.to_numpy(zero_copy_only=False)
    return cast_or_null(nullify_where(bare, mask) if mask.any() else bare, pa.float64(), _NUMBER)


def _parse_string_column(column: Column, missing: MissingStrings) -> NumericColumn:
    """Parse a string or binary column. Only values that are not plain decimals take the slow path."""
    n = len(column)
    if n == 0 or not pt.is_string(column.type):
        return _parse_irregular_strings(column, missing)

    values = np.empty(n, np.float64)
    is_irregular = np.empty(n, np.bool_)
    irregular_count = parse_decimals(*text_buffers(column), values, is_irregular)
    if irregular_count == n:  # the kernel may have stopped early, without filling the arrays
        return _parse_irregular_strings(column, missing)

    if column.null_count:  # the text buffer of a null need not be empty
        absent = null_mask(column)
        values[absent] = np.nan
        is_irregular &= ~absent
    if not irregular_count:
        return NumericColumn(values)

    rows = np.flatnonzero(is_irregular)
    irregular = _parse_irregular_strings(take_rows(column, rows), missing)
    values[rows] = irregular.values
    if irregular.unreadable is None:
        return NumericColumn(values)
    # Reuse the mask, which from here on marks only the unreadable values.
    is_irregular[rows] = irregular.unreadable
    return NumericColumn(values, is_irregular)


def _parse_irregular_strings(column: Column, missing: MissingStrings) -> NumericColumn:
    """Parse strings with Arrow. If that fails, clean them up and retry, and then try the special words.

    The cleanup decodes bytes, trims whitespace and replaces missing-value markers with null.
    """
    failed = None
    try:
        numbers: Column = empty_as_null(column).cast(pa.float64())
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        column, undecodable = as_strings(column)
        numbers, failed = parse_float_strings(column, missing)
        if failed is not None:
            return _parse_special_words(column, to_float64_filled(numbers), failed, undecodable)
        failed = undecodable
    return NumericColumn(to_float64_filled(numbers), failed)


def _parse_special_words(
    column: Column, values: F64, failed: Bool, undecodable: Bool | None
) -> NumericColumn:
    """Retry the `failed` strings as true or false, and then as formatted numbers such as "12%".

    values: The numbers parsed so far. undecodable: The values that are not UTF-8, or None. They stay unreadable.
    """
    lower: Any = pc.call_function("utf8_lower", [trim_and_nullify_blanks(column)])
    for word, number in (("true", 1.0), ("false", 0.0)):
        matches: Any = pc.equal(lower, pa.scalar(word)).fill_null(False)
        is_word: Bool = matches.to_numpy(zero_copy_only=False)
        values = np.where(is_word, number, values)
        failed = failed & ~is_word

    rows = np.flatnonzero(failed)
    formatted = parse_formatted_numbers(take_rows(column, rows))
    values = values.copy()
    failed = failed.copy()
    values[rows] = formatted
    failed[rows] = np.isnan(formatted)
    return NumericColumn(values, failed if undecodable is None else failed | undecodable)


@cache
def _missing_value_strings(missing: MissingStrings) -> Column:
    return pa.array([*missing.texts, *missing.in_numbers], pa.string())


@cache
def missing_numbers(missing: MissingStrings) -> tuple[float, ...]:
    """Return the numbers configured as missing values. By default there are none."""
    numbers, _ = cast_or_null(_missing_value_strings(missing), pa.float64(), _NUMBER)
    values: list[Any] = numbers.to_pylist()
    # `value == value` leaves out NaN.
    markers = [value for value in values if value is not None and value == value]
    # A marker that is a fraction must also match in a float32 column, if fractions are rounded.
    return tuple({*markers, *missing.round(markers)})
