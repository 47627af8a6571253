"""Convert columns to Python and NumPy values for user functions, identically for all formats and requests."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists, is_list, null_mask, take_rows, to_simplest_type
from trilith.model.columns.canonical import as_string
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.times import ISO, LIMIT_US, parse_times
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings

_US_PER_SECOND = 1e6
_SECONDS_OF_DAY = 86_400


def column_to_strings(column: Column) -> list[Any]:
    """Return a column's canonical strings, with None for null, JSON for objects and a list for list rows."""
    column = to_simplest_type(column)
    if is_list(column.type):
        absent = null_mask(column).tolist()
        return [
            None if is_null else values
            for is_null, values in zip(absent, string_lists(column), strict=True)
        ]
    if pt.is_struct(column.type) or pt.is_map(column.type):
        return [None if value is None else _to_json(value) for value in column.to_pylist()]
    strings: list[Any] = as_strings(column)[0].to_pylist()
    return strings


def string_lists(column: Column) -> list[list[Any]]:
    """Return a list of strings for each row, which is empty for a null row."""
    lists = as_lists(column)
    values = column_to_strings(lists.values)
    ends = lists.offsets.tolist()
    return [values[begin:end] for begin, end in pairwise(ends)]


def column_to_numbers(column: Column, missing: MissingStrings) -> Any:
    """Return a column as float64[n] with NaN for null, or as a list of such arrays for a list column.

    Dates and timestamps become seconds since 1970, times of day seconds since midnight, and durations
    seconds. Strings that are ISO 8601 times become seconds too, and other unreadable values become NaN.
    missing.shorten() makes a fraction's 32-bit and 64-bit forms equal, if the job rounds fractions.
    """
    column = to_simplest_type(column)
    kind: Any = column.type
    if is_list(kind):
        return number_lists(column, missing)
    if pt.is_temporal(kind):
        return _to_seconds(column)

    numbers = parse_numbers(column, missing)
    if numbers.unreadable is None or not pt.is_string(kind):
        return missing.shorten(numbers.values)

    # Requests send times as strings.
    rows = np.flatnonzero(numbers.unreadable)
    times = parse_times(take_rows(column, rows), ISO)
    values = missing.shorten(numbers.values)
    values[rows] = np.where((times >= 0) & (times < LIMIT_US), times / _US_PER_SECOND, np.nan)
    return values


def number_lists(column: Column, missing: MissingStrings) -> list[F64]:
    """Return an array of numbers for each row, whether the row is a list or a scalar."""
    lists = as_lists(column)
    values = column_to_numbers(lists.values, missing)
    return [values[a:b] for a, b in zip(lists.offsets, lists.offsets[1:], strict=False)]


def _to_seconds(column: Any) -> F64:
    kind = column.type
    if pt.is_date(kind):
        days = column.cast(pa.date32()).cast(pa.int32()).cast(pa.float64())
        return np.asarray(days.to_numpy(zero_copy_only=False) * _SECONDS_OF_DAY)
    units_per_second = {"s": 1, "ms": 1e3, "us": 1e6, "ns": 1e9}[kind.unit]
    storage_type = pa.int32() if pt.is_time32(kind) else pa.int64()
    counts = column.cast(storage_type).cast(pa.float64(), safe=False)
    return np.asarray(counts.to_numpy(zero_copy_only=False) / units_per_second)


def _to_json(value: Any) -> str:
    return json.dumps(
        dict(value) if isinstance(value, list) else value, default=as_string, ensure_ascii=False
    )
