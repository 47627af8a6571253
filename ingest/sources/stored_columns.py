"""Columns of stored record batches: members and entries of maps by dotted name, and text that is no text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.sources.stored_entries import (
    entry,
    entry_fields,
    has_keys,
    is_text,
    keys_of,
    typed_value,
    within_texts,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.arrow import ArrowArray

    # A column and the names of the members in it.
    ColumnPath = tuple[str, ...]

# So many rows are looked at for the keys of maps.
_NAMED_ROWS = 1_000


def column_names(schema: pa.Schema) -> list[str]:
    """The names by which columns can be selected, members of structs among them."""
    fields: Any = schema
    return [name for field in fields for name in _names_in(field)]


def names_within(batch: pa.RecordBatch, wanted: Iterable[str] = ()) -> list[str]:
    """column_names(), and those of entries of maps and of objects kept as text, as far as these rows have them.

    wanted: names that are in the list as well if they lie in a column that holds such: other rows may have more.
    """
    names = dict.fromkeys(column_names(batch.schema))
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if has_keys(column.type):
            found = list(keys_of(column.slice(0, _NAMED_ROWS), name))
            names |= dict.fromkeys(found)
            if found:
                names |= dict.fromkeys(one for one in wanted if one.startswith(f"{name}."))
    return list(names)


def is_list_in(schema: pa.Schema, path: ColumnPath) -> bool:
    """Whether there is a list on the way to a member, or something else that is read whole."""
    kind: Any = schema.field(path[0]).type
    for name in path[1:]:
        if not pt.is_struct(kind):
            return True
        kind = kind.field(name).type
    return False


def locate(fields: Iterable[pa.Field[Any]], name: str) -> ColumnPath | None:
    """Where the column "user.id" is: a field of this name, a member of a struct or of its list, an entry of a
    map, or something within a text that may be an object.

    None: there is no such column.
    """
    kinds = {field.name: field.type for field in fields}
    if name in kinds:
        return (name,)
    for i, sign in enumerate(name):
        kind = kinds.get(name[:i]) if sign == "." else None
        if kind is not None:
            inner = _located_in(kind, name[i + 1 :])
            if inner is not None:
                return (name[:i], *inner)
    return None


def _located_in(kind: Any, name: str) -> ColumnPath | None:
    """Where it is within values of a type."""
    whole = kind
    while _is_list(kind):
        kind = kind.value_type
    if pt.is_struct(kind):
        inner = locate([kind.field(k) for k in range(kind.num_fields)], name)
        if inner is not None:
            return inner
    entries = entry_fields(whole)
    if entries is not None:
        value = entries[1].type
        for i, sign in enumerate(name):
            # Keys may have dots: "http.method" is one, where values are no objects.
            if sign == "." and not is_text(value):
                below = _located_in(value, name[i + 1 :])
                if below is not None:
                    return (name[:i], *below)
        return (name,)
    return (name,) if is_text(whole) else None


def project(
    batch: pa.RecordBatch, paths: Sequence[ColumnPath | None], names: Sequence[str]
) -> pa.RecordBatch:
    """The columns at paths under the given names; one without a path is null."""
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns: list[ArrowArray] = []
    for path in paths:
        if path is None:
            columns.append(pa.nulls(batch.num_rows))
            continue
        column: Any = stored[path[0]]
        if (kind := _without_views(column.type)) != column.type:
            column = column.cast(kind)
        for name in path[1:]:
            column = _member(column, name)
        columns.append(typed_value(column) if path[1:] else column)
    return pa.RecordBatch.from_arrays(columns, names=list(names))


def undecodable_rows(batch: pa.RecordBatch) -> dict[int, str]:
    """Reasons for the rows that hold text which is not UTF-8, by row.

    Raises pa.ArrowInvalid if the batch is damaged otherwise: nothing may touch it then.
    """
    reasons: dict[int, str] = {}
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid:
            raw = _as_bytes(column)
            raw.validate(full=True)
            for row, value in enumerate(raw.to_pylist()):
                if not _is_text(value):
                    reasons.setdefault(row, f"{name} is not UTF-8 text")
    return reasons


def _without_views(kind: Any) -> Any:
    """Replace the view types that some writers choose, because Arrow cannot sort or take their rows."""
    if pt.is_string_view(kind):
        return pa.large_string()
    if pt.is_binary_view(kind):
        return pa.large_binary()
    inner = [kind.field(i) for i in range(kind.num_fields)]
    plain = [one.with_type(_without_views(one.type)) for one in inner]
    if plain == inner:
        return kind
    if pt.is_map(kind):
        return pa.map_(*plain[0].type)
    return pa.struct(plain) if pt.is_struct(kind) else pa.large_list(plain[0])


def _names_in(field: pa.Field[Any], prefix: str = "") -> list[str]:
    kind: Any = field.type
    while _is_list(kind):
        kind = kind.value_type
    inner = [kind.field(i) for i in range(kind.num_fields)] if pt.is_struct(kind) else []
    name = prefix + field.name
    return [name, *(found for each in inner for found in _names_in(each, name + "."))]


def _member(column: ArrowArray, name: str) -> ArrowArray:
    """The member of every struct, in lists if the structs are in lists; or the entry of every map."""
    if is_text(column.type):
        return within_texts(column, name)
    if entry_fields(column.type) is not None and not _is_member(column.type, name):
        return entry(column, name)
    if not _is_list(column.type):
        found: ArrowArray = pc.struct_field(column, [name])
        return found
    whole: Any = column
    if pt.is_fixed_size_list(column.type):
        whole = column.cast(pa.list_(column.type.value_type))
    large = pt.is_large_list(whole.type)
    offsets: Any = whole.offsets
    if whole.null_count:  # a null offset stands for a null list
        valid = pa.concat_arrays([whole.is_valid(), pa.array([True])])
        offsets = pc.if_else(valid, offsets, pa.scalar(None, offsets.type))
    kind = pa.LargeListArray if large else pa.ListArray
    made: ArrowArray = kind.from_arrays(offsets, _member(whole.values, name))
    return made


def _is_member(kind: Any, name: str) -> bool:
    """Whether the structs of a list have this member."""
    return _is_list(kind) and kind.value_type.get_field_index(name) >= 0


def _is_list(kind: pa.DataType) -> bool:
    return pt.is_list(kind) or pt.is_large_list(kind) or pt.is_fixed_size_list(kind)


def _as_bytes(column: ArrowArray) -> ArrowArray:
    """The same buffers, with bytes where there is text. Raises pa.ArrowInvalid if it holds none."""
    whole: Any = column
    if pt.is_dictionary(column.type):
        whole.indices.validate(full=True)
        values = _as_bytes(whole.dictionary)
        values.validate(full=True)
        return values.take(whole.indices)
    raw: ArrowArray = whole.view(_binary_type(column.type))
    return raw


def _binary_type(kind: Any) -> Any:
    if pt.is_string(kind):
        return pa.binary()
    if pt.is_large_string(kind):
        return pa.large_binary()
    if pt.is_string_view(kind):
        return pa.binary_view()
    if pt.is_list(kind):
        return pa.list_(_binary_type(kind.value_type))
    if pt.is_large_list(kind):
        return pa.large_list(_binary_type(kind.value_type))
    if pt.is_map(kind):
        return pa.map_(_binary_type(kind.key_type), _binary_type(kind.item_type))
    if pt.is_struct(kind):
        inner = [kind.field(i) for i in range(kind.num_fields)]
        return pa.struct([pa.field(each.name, _binary_type(each.type)) for each in inner])
    return kind


def _is_text(value: Any) -> bool:
    """Whether all bytes in a value are UTF-8."""
    match value:
        case bytes():
            try:
                value.decode()
            except UnicodeDecodeError:
                return False
            return True
        case list():
            return all(map(_is_text, value))
        case dict():
            return all(map(_is_text, value.values()))
    return True
