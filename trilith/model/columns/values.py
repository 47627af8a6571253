"""Convert columns of any type to canonical strings, and unify the types of several columns.

model.fids, model.columns.numbers, model.labeling.labels and model.columns.times interpret the strings as IDs, numbers, labels and
times.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.model.columns.arrow import (
    ListColumn,
    as_lists,
    is_list,
    null_mask,
    nullify_where,
    take_rows,
    text_buffers,
    to_simplest_type,
)
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import Bool
    from trilith.model.columns.arrow import Column

# Marks a value that has no string form. This byte never occurs in UTF-8.
_NO_TEXT = b"\xff"
SHOWN_CHARS = 100
_FIRST_BEYOND_ASCII = 128
# Above this many values, scanning for non-ASCII bytes is cheaper than Arrow's validation.
_SCAN_ABOVE = 700
_TIMESTAMPS = (pa.timestamp("ns"), pa.timestamp("us"), pa.timestamp("ms"), pa.timestamp("s"))


def as_strings(column: Column) -> tuple[Column, Bool | None]:
    """Convert a column to canonical strings. Also return a mask of the unconvertible values, or None.

    Invalid UTF-8, dates after the year 9999, multi-value lists and objects cannot be converted and become
    null. A one-element list converts like its element, and an empty list is null.
    """
    column = to_simplest_type(column)
    kind = column.type

    if is_list(kind):
        return _singletons_to_strings(column)
    if pt.is_string(kind):
        return (column, None) if is_utf8(column) else _decode_utf8_column(column.cast(pa.binary()))
    if pt.is_integer(kind) or pt.is_boolean(kind) or pt.is_null(kind):
        return column.cast(pa.string()), None
    if pt.is_floating(kind):
        return _floats_to_identifiers(column).cast(pa.string()), None
    if pt.is_decimal(kind):
        strings = column.cast(pa.string()) if kind.scale == 0 else _format_each(column, as_string)
        return strings, None
    if pt.is_timestamp(kind) or pt.is_date(kind) or pt.is_time(kind):
        return _format_times(column)
    if pt.is_duration(kind):
        return column.cast(pa.int64()).cast(pa.string()), None
    if pt.is_binary(kind):
        return _decode_utf8_column(column)
    return pa.nulls(len(column), pa.string()), ~null_mask(column)


def to_identifiers(column: Column) -> tuple[Column, Bool | None]:
    """Convert a column to integers or strings for ID hashing. Also return a mask of failures, or None.

    Dictionary encoding is preserved, so that each distinct value is hashed only once.
    """
    kind = column.type
    if pt.is_integer(kind) or pt.is_null(kind):
        return column, None
    if pt.is_dictionary(kind):
        encoded: Any = column
        values, failed = to_identifiers(encoded.dictionary)
        if failed is None and not pt.is_dictionary(values.type):
            return pa.DictionaryArray.from_arrays(encoded.indices, values), None
        column = to_simplest_type(column)
    if pt.is_floating(kind):
        return _floats_to_identifiers(column), None
    return as_strings(column)


def unify_types(columns: Sequence[Column]) -> list[Column]:
    """Cast columns to one common type without changing the meaning of any value, to concatenate chunks.

    Integers and floats become a type that holds all values exactly. If any column has lists, scalars become
    one-element lists. Columns with no other common type become canonical strings.
    """
    kinds = {column.type for column in columns}
    if len(kinds) <= 1:
        return list(columns)

    columns = [to_simplest_type(column) for column in columns]
    if any(is_list(column.type) for column in columns):
        return _unify_as_lists(columns)

    # A column of the null type can be cast to any type, so it does not affect the choice.
    kinds = {column.type for column in columns if not pt.is_null(column.type)}
    if len(kinds) > 1:
        kind = _common_type(kinds, columns)
        if kind is None:
            return _unify_as_strings(columns)
        kinds = {kind}
    kind = kinds.pop() if kinds else pa.null()
    # Arrow cannot cast nulls to every type, such as a union.
    columns = [pa.nulls(len(part), kind) if pt.is_null(part.type) else part for part in columns]
    return [column if column.type == kind else column.cast(kind) for column in columns]


def _common_type(kinds: set[pa.DataType], columns: Sequence[Column]) -> pa.DataType | None:
    """Return a type that holds all values exactly, or None if only strings do."""
    if all(pt.is_integer(kind) for kind in kinds):
        wide = pa.uint64() if any(pt.is_uint64(kind) for kind in kinds) else pa.int64()
        candidates: tuple[pa.DataType, ...] = (wide, pa.int64())
    elif all(pt.is_integer(kind) or pt.is_floating(kind) for kind in kinds):
        candidates = (pa.float64(),)
    elif all(pt.is_timestamp(kind) for kind in kinds):
        candidates = _TIMESTAMPS
    else:
        return None

    for kind in candidates:
        if all(_can_cast_exactly(column, kind) for column in columns):
            return kind
    return None


def _can_cast_exactly(column: Column, kind: pa.DataType) -> bool:
    if pt.is_floating(column.type):  # _common_type() casts floats only to float64
        return True
    try:
        column.cast(kind)
    except pa.ArrowInvalid:
        return False
    return True


def _unify_as_strings(columns: Sequence[Column]) -> list[Column]:
    """Convert columns to canonical strings. If any value is unconvertible, return bytes that mark it invalid."""
    converted = [as_strings(column) for column in columns]
    if all(failed is None for _, failed in converted):
        return [text for text, _ in converted]
    return [_mark_invalid(text.cast(pa.binary()), failed) for text, failed in converted]


def _mark_invalid(column: Column, failed: Bool | None) -> Column:
    if failed is None:
        return column
    mask: Any = pa.array(failed)
    marked: Column = pc.if_else(mask, pa.scalar(_NO_TEXT, pa.binary()), column)
    return marked


def _unify_as_lists(columns: Sequence[Column]) -> list[Column]:
    lists = [as_lists(column) for column in columns]
    values = unify_types([part.values for part in lists])
    return [
        ListColumn(part.offsets, elements).column
        for part, elements in zip(lists, values, strict=True)
    ]


def _singletons_to_strings(column: Column) -> tuple[Column, Bool | None]:
    """Convert one-element lists to strings. Also return a mask of the longer or invalid lists, or None."""
    lists = as_lists(column)
    lengths = np.diff(lists.offsets)
    indexes = np.where(lengths == 1, lists.offsets[:-1], -1)  # -1 selects null
    strings, failed = as_strings(take_rows(lists.values, indexes))
    failed = lengths > 1 if failed is None else failed | (lengths > 1)
    return strings, failed if failed.any() else None


def _floats_to_identifiers(column: Column) -> Column:
    """Convert floats to int64 if all are integers (as pandas stores nullable integers), else to strings."""
    wide: Any = column.cast(pa.float64())
    missing = np.isnan(wide.to_numpy(zero_copy_only=False))
    present = nullify_where(wide, missing) if missing.any() else wide
    try:
        whole: Column = present.cast(pa.int64())
    except pa.ArrowInvalid:
        return _format_each(present, as_string)
    return whole


def _format_each(column: Column, to_text: Callable[[Any], str | None]) -> Column:
    """Convert a column to strings, calling `to_text` once per distinct value."""
    encoded: Any = column.dictionary_encode()
    distinct = pa.array([to_text(value) for value in encoded.dictionary.to_pylist()], pa.string())
    written: Column = distinct.take(encoded.indices)
    return written


def _format_times(column: Column) -> tuple[Column, Bool | None]:
    """Convert dates, times and timestamps to strings, and flag those that Arrow prints as out of range."""
    if pt.is_timestamp(column.type):
        column = column.cast(pa.timestamp(column.type.unit))
    written: Any = column.cast(pa.string())
    # Arrow prints such a value as "<value out of range: ...>".
    failed = np.asarray(pc.starts_with(written, "<").fill_null(False))

    # Drop trailing zeros of the seconds, then a trailing point, and then the time of a midnight.
    written = pc.replace_substring_regex(written, r"(\.\d*?)0+$", r"\1")
    written = pc.replace_substring_regex(written, r"\.$", "")
    if not pt.is_time(column.type):
        written = pc.replace_substring_regex(written, r" 00:00:00$", "")
    return (nullify_where(written, failed), failed) if failed.any() else (written, None)


def python_value(value: Any) -> Any:
    """Convert an Arrow scalar to a Python value without ever raising.

    Invalid UTF-8 bytes are escaped. A time outside Python's range becomes a string with its raw number.
    """
    try:
        return value.as_py()
    except ValueError, OverflowError:
        kind = value.type
    if pt.is_dictionary(kind):
        return python_value(value.value)
    if is_list(kind):
        return [python_value(item) for item in value.values]
    if pt.is_struct(kind):
        return {kind.field(i).name: python_value(value[i]) for i in range(kind.num_fields)}
    if pt.is_temporal(kind):
        return f"{value.value} as {kind}"
    return value.as_buffer().to_pybytes().decode(errors="backslashreplace")


def format_scalar(value: Any) -> str:
    """Format an Arrow scalar for display in at most SHOWN_CHARS characters, without ever raising."""
    plain = python_value(value)
    text = plain if isinstance(plain, str) else repr(plain)
    return text if len(text) <= SHOWN_CHARS else f"{text[: SHOWN_CHARS - 1]}…"


def is_utf8(column: Column) -> bool:
    """Return whether every value of a string column is valid UTF-8."""
    if len(column) > _SCAN_ABOVE:
        starts, text = text_buffers(column)
        used = text[starts[0] : starts[-1]]
        if not len(used) or used.max() < _FIRST_BEYOND_ASCII:
            return True
    try:
        column.validate(full=True)
    except pa.ArrowInvalid:
        return False
    return True


def _decode_utf8_column(column: Column) -> tuple[Column, Bool | None]:
    """Decode a binary column as UTF-8, and return it with a mask of the failures (or None)."""
    try:
        text: Column = column.cast(pa.string())
    except pa.ArrowInvalid:
        values: list[Any] = column.to_pylist()
        decoded = [_decode_or_none(value) for value in values]
        failed = np.array([text is None for text in decoded]) & ~null_mask(column)
        return pa.array(decoded, pa.string()), failed
    return text, None


def _decode_or_none(value: bytes | None) -> str | None:
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return None
