"""Lossless conversion of JSON values, which may mix types, to Arrow columns."""

from __future__ import annotations

import json
import math
from datetime import datetime
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from trilith.ingest.sources.nested.json_values import get_member, nested_field_names
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from trilith.ingest.arrow import ArrowArray

__all__ = ["all_member_names", "get_member", "json_column", "member_names", "objects_as_columns"]

# A float64 represents every integer up to this one exactly.
_LARGEST_EXACT_INTEGER = 1 << 53
_INT64 = range(-(1 << 63), 1 << 63)
_UINT64 = range(1 << 64)


def json_column(values: list[Any]) -> ArrowArray:
    """Convert the values of one JSON member to a column. None becomes null.

    Values of one type keep it, including timestamps and bytes from other encodings. Integers mixed with
    floats become float64 if all are exact. Other mixes, and integers beyond 64 bits, become strings as in a
    CSV file. A scalar among lists becomes a one-item list, and an object becomes its JSON text.
    """
    try:
        column: ArrowArray = pa.array(values)
    except pa.ArrowException, OverflowError, UnicodeEncodeError:
        return _mixed_column(values)
    return column if _has_kept_types(values, column.type) else _mixed_column(values)


def _has_kept_types(values: list[Any], inferred: pa.DataType) -> bool:
    """Return whether the type that Arrow inferred holds the values unchanged, as scalars or flat lists."""
    if pa.types.is_list(inferred):
        item_types = {type(item) for value in values if value for item in value} - {type(None)}
        return len(item_types) <= 1 and item_types.isdisjoint({dict, list})

    # Arrow silently converts booleans among floats to numbers, and numbers among timestamps to times.
    if pa.types.is_floating(inferred):
        return bool not in set(map(type, values))
    if pa.types.is_timestamp(inferred):
        return set(map(type, values)) <= {datetime, type(None)}
    return not pa.types.is_struct(inferred)


def all_member_names(objects: Sequence[dict[str, Any]]) -> list[str]:
    """Return the names of all members of all objects, including nested members and repeats."""
    return [name for value in objects for name in _nested_object_names(value)]


def objects_as_columns(
    objects: Sequence[dict[str, Any]], names: Iterable[str]
) -> Iterator[tuple[str, list[Any]]]:
    """Yield each name with the values that the objects have for it."""
    for name in names:
        if "." in name:
            yield name, [get_member(value, name) for value in objects]
        else:
            yield name, [value.get(name) for value in objects]


def member_names(value: dict[str, Any]) -> list[str]:
    """Return the dotted names that get_member() can look up, including names inside lists and strings."""
    names: dict[str, None] = {}
    for name, inner in value.items():
        if not isinstance(inner, dict):
            names[name] = None
        names |= dict.fromkeys(nested_field_names(inner, name))
    return list(names)


def _nested_object_names(value: dict[str, Any], prefix: str = "") -> list[str]:
    names: list[str] = []
    for name, inner in value.items():
        if isinstance(inner, dict):
            names += _nested_object_names(inner, f"{prefix}{name}.")
        else:
            names.append(prefix + name)
    return names


def _mixed_column(values: list[Any]) -> ArrowArray:
    """Convert values of several types to a column of scalars, or of lists if any value is a list."""
    if not any(isinstance(value, list) for value in values):
        return _scalar_column(values)

    offsets = [0]
    items: list[Any] = []
    for value in values:
        if isinstance(value, list):
            items += value
        elif value is not None:
            items.append(value)
        offsets.append(len(items))

    mask = pa.array([value is None for value in values])
    inner = _scalar_column([_as_text(item) if isinstance(item, list) else item for item in items])
    lists: Any = pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), inner, mask=mask)
    column: ArrowArray = lists
    return column


def _scalar_column(values: list[Any]) -> ArrowArray:
    """Convert scalars to the first column type that loses nothing, which is string as a last resort."""
    kinds = {type(value) for value in values} - {type(None)}
    if kinds == {int}:
        for kind, allowed in ((pa.int64(), _INT64), (pa.uint64(), _UINT64)):
            if _are_all_in_range(values, allowed):
                numbers: ArrowArray = pa.array(values, kind)
                return numbers

    if kinds == {int, float}:
        integers = (value for value in values if type(value) is int)
        if _are_all_in_range(integers, range(-_LARGEST_EXACT_INTEGER, _LARGEST_EXACT_INTEGER + 1)):
            floats = [None if value is None else float(value) for value in values]
            return pa.array(floats, pa.float64())

    if len(kinds) <= 1 and kinds <= {bool, float, str, datetime}:
        column: ArrowArray = pa.array(values)
        return column
    if bytes in kinds:
        raw = [
            value if value is None or isinstance(value, bytes) else _as_text(value)
            for value in values
        ]
        binary: ArrowArray = pa.array(raw, pa.binary())
        return binary
    return pa.array([None if value is None else _as_text(value) for value in values], pa.string())


def _are_all_in_range(values: Iterable[int | None], allowed: range) -> bool:
    return all(value is None or value in allowed for value in values)


def _as_text(value: Any) -> str | None:
    """Format a value as a CSV file would. Lists and objects become JSON text."""
    match value:
        case str():
            return value
        case float() if math.isnan(value):
            return None
        case float() if value.is_integer():
            return str(int(value))
        case float() | int() if not isinstance(value, bool):
            return repr(value)
        case datetime():
            return as_string(value)
    return json.dumps(value, ensure_ascii=False, default=_json_default)


def _json_default(value: Any) -> str | None:
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    return as_string(value) if isinstance(value, datetime) else str(value)
