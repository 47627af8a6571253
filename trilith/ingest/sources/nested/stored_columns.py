"""Selection of nested Arrow columns by dotted name, and detection of invalid UTF-8.

A packed column holds several statistics, and packed_statistic_names() reads their names from its name. For an
ordinary column, that function returns no names.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.sources.nested.stored_entries import (
    extract_json_member,
    extract_map_value,
    has_dynamic_keys,
    is_string_type,
    key_value_fields,
    nested_key_names,
    unwrap_typed_values,
)
from trilith.model.columns.packed import coalesce_columns, packed_statistic_names, unpack_statistic

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.arrow import ArrowArray

    # A column name followed by the names of nested members.
    ColumnPath = tuple[str, ...]

# The number of rows sampled for map keys.
_NAMED_ROWS = 1_000
# The number of schemas whose plans a ColumnSelector caches.
_MOST_PLANS = 8


def column_names(schema: pa.Schema) -> list[str]:
    """Return the names of a schema's selectable columns, including struct members."""
    fields: Any = schema
    return [name for field in fields for name in _nested_field_names(field)]


def nested_column_names(batch: pa.RecordBatch, wanted: Iterable[str] = ()) -> list[str]:
    """Return the batch's column names, including dotted names for keys in its map and JSON columns.

    Names in `wanted` are included if they lie inside such a column, because other rows may have them.
    """
    names = dict.fromkeys(column_names(batch.schema))
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if has_dynamic_keys(column.type):
            keys = list(nested_key_names(column.slice(0, _NAMED_ROWS), name))
            names |= dict.fromkeys(keys)
            if keys:
                names |= dict.fromkeys(column for column in wanted if column.startswith(f"{name}."))
    return list(names)


def is_inside_list(schema: pa.Schema, path: ColumnPath) -> bool:
    """Return whether a nested field lies inside a list or map, so that its whole column must be read."""
    kind: Any = schema.field(path[0]).type
    for name in path[1:]:
        if not pt.is_struct(kind):
            return True
        kind = kind.field(name).type
    return False


def find_column(fields: pa.Schema | pa.StructType, name: str) -> ColumnPath | None:
    """Return the path of a dotted column name such as "user.id", or None if there is no such column.

    The name may be a field, a member of a struct or list of structs, a map key, or a key in a JSON string.
    """
    if fields.get_all_field_indices(name):
        return (name,)

    for dot, character in enumerate(name):
        if character != ".":
            continue
        indices = fields.get_all_field_indices(name[:dot])
        if indices:  # of several fields with one name, the last counts
            inner = _find_path_in_type(fields.field(max(indices)).type, name[dot + 1 :])
            if inner is not None:
                return (name[:dot], *inner)
    return None


def _find_path_in_type(kind: Any, name: str) -> ColumnPath | None:
    """Return the path of a dotted name inside values of the Arrow type `kind`, or None."""
    outer_type = kind
    while _is_list(kind):
        kind = kind.value_type
    if pt.is_struct(kind):
        inner = find_column(kind, name)
        if inner is not None:
            return inner

    # A map or a JSON string may have any key, so the name is a valid path in those.
    entry_fields = key_value_fields(outer_type)
    if entry_fields is not None:
        _, value_field = entry_fields
        value_type = value_field.type
        for dot, character in enumerate(name):
            # A key such as "http.method" may contain dots if the values are not objects.
            if character == "." and not is_string_type(value_type):
                below = _find_path_in_type(value_type, name[dot + 1 :])
                if below is not None:
                    return (name[:dot], *below)
        return (name,)
    return (name,) if is_string_type(outer_type) else None


class ColumnSelector:
    """A thread-safe selection of a stream's columns by name, for record batches whose schemas vary.

    Selecting a packed column (model.columns.packed) selects every stored column that has any of its statistics.
    Those statistics are therefore ignored if they come later in `names`. Any other statistic in `names` becomes
    a column of its own, with values from the packed columns that hold it.
    """

    def __init__(self, names: Sequence[str]) -> None:
        # `_members` has the statistics of the selected packed columns, and `_names` the other selected columns.
        self._names: list[str] = []
        self._members: set[str] = set()
        for name in names:
            self._members.update(packed_statistic_names(name))
            if not packed_statistic_names(name) and name not in self._members:
                self._names.append(name)
        # The plans for the latest schemas, of which a stream alternates between a few. The tuple is replaced as a
        # whole, so a race between threads at worst loses a plan, which is then computed again.
        self._plans: tuple[_ReadPlan, ...] = ()

    def __call__(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        schema = batch.schema
        plan = next((plan for plan in self._plans if plan.schema.equals(schema)), None)
        if plan is None:
            plan = self._plan_selection(schema)
            self._plans = (plan, *self._plans[: _MOST_PLANS - 1])

        if plan.stored is not None:
            selected = batch.select(plan.stored).replace_schema_metadata(None)
            for index in plan.missing:
                selected = selected.add_column(index, plan.names[index], pa.nulls(batch.num_rows))
        else:
            selected = project_columns(batch, plan.paths, plan.names)

        for index, packed in plan.packed.items():
            name = plan.names[index]
            parts = [unpack_statistic(column, batch.column(column), name) for column in packed]
            selected = selected.set_column(
                index, name, coalesce_columns([*parts, selected.column(index)])
            )
        return selected

    def _plan_selection(self, schema: pa.Schema) -> _ReadPlan:
        stored = schema.names
        # These stored columns hold a statistic of a selected packed column, either alone or packed.
        carriers = (
            column
            for column in stored
            if not self._members.isdisjoint((column, *packed_statistic_names(column)))
        )
        names = list(dict.fromkeys([*self._names, *carriers]))

        packs = [name for name in stored if packed_statistic_names(name)]
        packed = {}
        for index, name in enumerate(names):
            holders = [pack for pack in packs if name in packed_statistic_names(pack)]
            if holders:
                packed[index] = holders

        paths = [find_column(schema, name) for name in names]
        missing = [index for index, path in enumerate(paths) if path is None]
        return _ReadPlan(schema, names, paths, packed, _plain_indices(schema, paths), missing)


def _plain_indices(schema: pa.Schema, paths: Sequence[ColumnPath | None]) -> list[int] | None:
    """Return the indices of the stored columns, or None if there are none or any needs a conversion."""
    index_of = {name: index for index, name in enumerate(schema.names)}
    indices = []
    for path in filter(None, paths):
        index = index_of[path[0]]
        kind = schema.field(index).type
        if len(path) > 1 or _without_view_types(kind) != kind:
            return None
        indices.append(index)
    return indices or None


class _ReadPlan(NamedTuple):
    """How to select from one schema.

    names: The names of the selected columns. The fields below refer to a column by its index in this list.
    paths: Each column's path in the schema, or None if the schema lacks it.
    packed: For each column that is a statistic, the stored packed columns that hold it, if there are any.
    stored: The schema's indices of the columns that have a path, so that one call selects them all. It is None if
        there are no such columns, or if one is nested or needs a conversion.
    missing: The columns without a path, ascending.
    """

    schema: pa.Schema
    names: list[str]
    paths: list[ColumnPath | None]
    packed: dict[int, list[str]]
    stored: list[int] | None
    missing: list[int]


def project_columns(
    batch: pa.RecordBatch, paths: Sequence[ColumnPath | None], names: Sequence[str]
) -> pa.RecordBatch:
    """Return the columns at `paths` under the given names. A column without a path is null."""
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns: list[ArrowArray] = []
    for path in paths:
        if path is None:
            columns.append(pa.nulls(batch.num_rows))
            continue
        column: Any = stored[path[0]]
        kind = _without_view_types(column.type)
        if kind != column.type:
            column = column.cast(kind)
        for name in path[1:]:
            column = _extract_member(column, name)
        columns.append(unwrap_typed_values(column) if path[1:] else column)
    return pa.RecordBatch.from_arrays(columns, names=list(names))


def undecodable_rows(batch: pa.RecordBatch) -> dict[int, str]:
    """Return the rejection reason of each row with a string that is not UTF-8.

    Raises pa.ArrowInvalid if the batch is otherwise corrupt, and therefore unsafe to access.
    """
    reasons: dict[int, str] = {}
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid:
            raw = _view_as_binary(column)
            raw.validate(full=True)
            for row, value in enumerate(raw.to_pylist()):
                if not _is_valid_utf8(value):
                    reasons.setdefault(
                        row, Reason(f"{name} is not UTF-8 text", ReasonCode.ENCODING)
                    )
    return reasons


def _without_view_types(kind: Any) -> Any:
    """Replace Arrow's string and binary view types, which cannot be sorted, with ordinary types."""
    if pt.is_string_view(kind):
        return pa.large_string()
    if pt.is_binary_view(kind):
        return pa.large_binary()

    inner = [kind.field(i) for i in range(kind.num_fields)]
    plain = [field.with_type(_without_view_types(field.type)) for field in inner]
    if plain == inner:
        return kind
    if pt.is_map(kind):
        return pa.map_(*plain[0].type)
    return pa.struct(plain) if pt.is_struct(kind) else pa.large_list(plain[0])


def _nested_field_names(field: pa.Field[Any], prefix: str = "") -> list[str]:
    kind: Any = field.type
    while _is_list(kind):
        kind = kind.value_type
    inner = [kind.field(i) for i in range(kind.num_fields)] if pt.is_struct(kind) else []
    name = prefix + field.name
    if packed_statistic_names(name):
        return list(packed_statistic_names(name))

    names = [name]
    for member in inner:
        names += _nested_field_names(member, name + ".")
    return names


def _extract_member(column: ArrowArray, name: str) -> ArrowArray:
    """Extract the field `name` from a column of structs, lists of structs, maps or JSON strings."""
    if is_string_type(column.type):
        return extract_json_member(column, name)
    if key_value_fields(column.type) is not None and not _is_list_member(column.type, name):
        return extract_map_value(column, name)
    if not _is_list(column.type):
        members: ArrowArray = pc.struct_field(column, [name])
        return members

    lists: Any = column
    if pt.is_fixed_size_list(column.type):
        lists = column.cast(pa.list_(column.type.value_type))
    is_large = pt.is_large_list(lists.type)
    offsets: Any = lists.offsets
    if lists.null_count:  # a null offset stands for a null list
        # There is one more offset than lists, and the last must not be null.
        valid = pa.concat_arrays([lists.is_valid(), pa.array([True])])
        offsets = pc.if_else(valid, offsets, pa.scalar(None, offsets.type))
    list_class = pa.LargeListArray if is_large else pa.ListArray
    member_lists: ArrowArray = list_class.from_arrays(offsets, _extract_member(lists.values, name))
    return member_lists


def _is_list_member(kind: Any, name: str) -> bool:
    """Return whether `name` is a field of a key-value list's entries, such as "key", instead of a key to look up."""
    return _is_list(kind) and kind.value_type.get_field_index(name) >= 0


def _is_list(kind: pa.DataType) -> bool:
    return pt.is_list(kind) or pt.is_large_list(kind) or pt.is_fixed_size_list(kind)


def _view_as_binary(column: ArrowArray) -> ArrowArray:
    """Return the column with its strings as bytes, which can be read even if they are not UTF-8."""
    whole: Any = column
    if pt.is_dictionary(column.type):
        whole.indices.validate(full=True)
        values = _view_as_binary(whole.dictionary)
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
        return pa.struct([pa.field(field.name, _binary_type(field.type)) for field in inner])
    return kind


def _is_valid_utf8(value: Any) -> bool:
    match value:
        case bytes():
            try:
                value.decode()
            except UnicodeDecodeError:
                return False
            return True
        case list() | tuple():  # a map is a list of (key, value) tuples
            return all(map(_is_valid_utf8, value))
        case dict():
            return all(map(_is_valid_utf8, value.values()))
    return True
