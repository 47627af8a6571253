"""Lookup by key in Arrow maps, key-value lists, and strings that contain JSON objects."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.sources.nested.json_values import (
    ENTRY_MEMBERS,
    TYPED_VALUE,
    get_member,
    nested_field_names,
)
from trilith.model.columns.packed import coalesce_columns

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.arrow import ArrowArray


def key_value_fields(kind: Any) -> tuple[Any, Any] | None:
    """Return the key and value fields of a map or key-value list, or None for other types."""
    if pt.is_map(kind):
        return kind.key_field, kind.item_field
    if not (pt.is_list(kind) or pt.is_large_list(kind)) or not pt.is_struct(kind.value_type):
        return None
    inner = kind.value_type
    fields = {inner.field(i).name: inner.field(i) for i in range(inner.num_fields)}
    for key, value in ENTRY_MEMBERS:
        if key in fields and value in fields:
            return fields[key], fields[value]
    return None


def is_string_type(kind: Any) -> bool:
    """Return whether a type holds strings, which may contain JSON objects."""
    if pt.is_list(kind) or pt.is_large_list(kind) or pt.is_dictionary(kind):
        return is_string_type(kind.value_type)
    return pt.is_string(kind) or pt.is_large_string(kind) or pt.is_string_view(kind)


def extract_json_member(column: ArrowArray, name: str) -> ArrowArray:
    """Look up a member in the JSON object of each string."""
    from trilith.ingest.sources.nested.json_columns import json_column

    return json_column([get_member(value, name) for value in column.to_pylist()])


def extract_map_value(column: ArrowArray, name: str) -> ArrowArray:
    """Return each map's last value for a key, or null if it has none."""
    maps: Any = column if pt.is_map(column.type) else _as_maps(column)
    try:
        key: Any = pa.scalar(name).cast(maps.type.key_type)
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        return pa.nulls(len(column))
    values: ArrowArray = pc.map_lookup(maps, key, "last")
    return values


def nested_key_names(column: ArrowArray, name: str) -> Iterator[str]:
    """Yield the dotted names that can be selected inside a column's values."""
    for value in column.to_pylist():
        yield from nested_field_names(value, name)


def has_dynamic_keys(kind: Any) -> bool:
    """Return whether values of a type may contain keys that the type does not list."""
    if is_string_type(kind) or key_value_fields(kind) is not None:
        return True
    if pt.is_struct(kind):
        return any(has_dynamic_keys(kind.field(i).type) for i in range(kind.num_fields))
    return False


def _as_maps(column: Any) -> Any:
    """Convert key-value lists to maps, dropping entries without a key."""
    fields = key_value_fields(column.type)
    if fields is None:
        raise TypeError(f"{column.type} is not a map or a key-value list")

    structs = column.flatten()
    lengths = pc.list_value_length(column).fill_null(0).to_numpy(zero_copy_only=False)
    keys, values = (pc.struct_field(structs, [field.name]) for field in fields)
    if keys.null_count:
        present = np.asarray(keys.is_valid())
        rows = np.repeat(np.arange(len(column)), lengths)[present]
        lengths = np.bincount(rows, minlength=len(column))
        keys = keys.filter(pa.array(present))
        values = values.filter(pa.array(present))

    offsets: Any = pa.array(np.append(0, np.cumsum(lengths)).astype(np.int32))
    return pa.MapArray.from_arrays(offsets, keys, values)


def unwrap_typed_values(column: Any) -> ArrowArray:
    """Unwrap structs such as {string_value, int_value} to the field that is set. Other columns are unchanged."""
    kind = column.type
    names = [kind.field(i).name for i in range(kind.num_fields)] if pt.is_struct(kind) else []
    typed = [pc.struct_field(column, [name]) for name in names if TYPED_VALUE.fullmatch(name)]
    used = [array for array in typed if array.null_count < len(array)]
    if not used:
        used = [typed[0] if typed else column]
    return coalesce_columns(used)
