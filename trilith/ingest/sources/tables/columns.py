"""Column mapping: present a Parquet file under the current schema of its table."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.files import DataFile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from io import IOBase

    from trilith.ingest.sources.formats.columnar import StoredTable
    from trilith.ingest.sources.nested.stored_columns import ColumnPath
    from trilith.ingest.sources.tables.lake_table import Column, TableFile

    Opener = Callable[[DataFile, IOBase], StoredTable]

FIELD_ID = b"PARQUET:field_id"


@dataclass(frozen=True, slots=True)
class _ColumnBinding:
    """The mapping of a table column to a field of one file. If `stored` is None, every row has `value`."""

    column: Column
    stored: Any = None
    value: Any = None
    children: Mapping[str, _ColumnBinding] = field(default_factory=dict)


def child_fields(kind: Any) -> list[Any]:
    """Return the Arrow fields that correspond to Column.children."""
    if pt.is_map(kind):
        return [kind.key_field, kind.item_field]
    return [kind.field(i) for i in range(kind.num_fields)]


class MappedTable:
    """An open data file with the columns of its table; see ingest.sources.formats.columnar.StoredTable.

    Values keep the type that the file has for them.
    """

    def __init__(self, columns: Sequence[Column], opener: Opener, file: Any, raw: IOBase) -> None:
        self._file: TableFile = file
        # The opener may send the file to other processes.
        self._stored = opener(
            DataFile(file.partition, file.path, file.filesystem, skim=file.skim), raw
        )
        self._columns = {column.name: column for column in columns}
        self.schema = pa.schema([(column.name, column.type) for column in columns])
        self.n_rows = self._stored.n_rows

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        paths = [(name,) for name in self._columns] if paths is None else paths
        fields: Any = self._stored.schema
        bound = {
            path[0]: self._bind_column(self._columns[path[0]], list(fields), "") for path in paths
        }
        # The path of a column that the file does not store is empty.
        wanted = {_stored_path(bound, path) for path in paths} - {()}

        # Read at least the file's first column, because the number of rows would otherwise be lost.
        stored_paths = sorted(wanted) or [(fields[0].name,)]
        for first, batch in self._stored.batches(stored_paths, begin):
            arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
            mapped = [
                _bound_column_values(column, arrays, batch.num_rows) for column in bound.values()
            ]
            yield first, pa.RecordBatch.from_arrays(mapped, names=list(bound))

    def _bind_column(self, column: Column, fields: Sequence[Any], prefix: str) -> _ColumnBinding:
        """Bind a column to the file's partition value, or else to one of `fields`, or else to its default.

        prefix: The dotted name of the enclosing column, such as "user.", or "" at the top level.
        """
        name = prefix + column.name
        if name in self._file.constants:
            return _ColumnBinding(column, value=self._file.constants[name])
        stored = self._find_stored_field(column, fields, name)
        if stored is None:
            return _ColumnBinding(column, value=pa.scalar(column.default, column.type))
        return self._bind_children(column, stored, f"{name}.")

    def _bind_children(self, column: Column, stored: Any, prefix: str) -> _ColumnBinding:
        """Bind a struct's members by ID or name, and the parts of a list or map by position."""
        inner = child_fields(stored.type)
        if pt.is_struct(column.type) and pt.is_struct(stored.type):
            children = [self._bind_column(child, inner, prefix) for child in column.children]
        elif len(inner) == len(column.children) and not pt.is_struct(stored.type):
            pairs = zip(column.children, inner, strict=True)
            children = [
                self._bind_children(child, stored_child, prefix) for child, stored_child in pairs
            ]
        else:
            children = []
        return _ColumnBinding(
            column, stored, children={child.column.name: child for child in children}
        )

    def _find_stored_field(self, column: Column, fields: Sequence[Any], name: str) -> Any:
        """Return the file's field for a column, by field ID or else by name, or None."""
        by_id = {
            int(candidate.metadata[FIELD_ID]): candidate
            for candidate in fields
            if FIELD_ID in (candidate.metadata or {})
        }
        if by_id and column.field_id is not None:
            return by_id.get(column.field_id)

        if column.stored_names is None:
            raise SourceError(
                self._file.partition,
                0,
                f"{self._file} has no field IDs, and column {name} was renamed or replaced. Set the table "
                "property schema.name-mapping.default, or rewrite the file",
            )
        matches = [candidate for candidate in fields if candidate.name in column.stored_names]
        if not matches and column.ignores_case:
            names = {name.lower() for name in column.stored_names}
            matches = [candidate for candidate in fields if candidate.name.lower() in names]
        return matches[0] if matches else None


def _stored_path(bound: Mapping[str, _ColumnBinding], path: ColumnPath) -> ColumnPath:
    """Translate a column path from the table's names to the file's, stopping at a field that the file lacks."""
    binding = bound.get(path[0]) if path else None
    if binding is None or binding.stored is None:
        return ()
    rest = _stored_path(binding.children, path[1:]) if pt.is_struct(binding.stored.type) else ()
    return (binding.stored.name, *rest)


def _bound_column_values(binding: _ColumnBinding, arrays: Mapping[str, Any], rows: int) -> Any:
    """Return a column's values. Fields of a struct that were not read are null."""
    if binding.stored is not None and binding.stored.name in arrays:
        return _apply_binding(binding, arrays[binding.stored.name])
    if binding.value is not None and binding.value.is_valid:
        return pa.repeat(binding.value, rows)
    return pa.nulls(rows, binding.column.type)


def _is_identity_binding(binding: _ColumnBinding) -> bool:
    """Return whether the file stores all nested members under the table's names and in its order."""
    children = binding.children.values()
    if children and pt.is_struct(binding.stored.type):
        stored = [child.stored.name if child.stored is not None else None for child in children]
        table_names = list(binding.children)
        if stored != table_names or table_names != binding.stored.type.names:
            return False
    return all(map(_is_identity_binding, children))


def _apply_binding(binding: _ColumnBinding, array: Any) -> Any:
    """Rebuild a stored array with the table's names and order of nested members."""
    if _is_identity_binding(binding):
        return array

    children = list(binding.children.values())
    nulls = array.is_null() if array.null_count else None
    if pt.is_struct(array.type):
        arrays = {name: array.field(name) for name in array.type.names}
        members = [_bound_column_values(child, arrays, len(array)) for child in children]
        return pa.StructArray.from_arrays(members, list(binding.children), mask=nulls)

    if pt.is_fixed_size_list(array.type):
        array = array.cast(pa.list_(array.type.value_type))
    # Arrow accepts a mask only with offsets that are not a slice.
    offsets: Any = pc.add(array.offsets, pa.scalar(0, array.offsets.type))
    if pt.is_map(array.type):
        keys, items = (
            _apply_binding(child, array.values.field(i)) for i, child in enumerate(children)
        )
        return pa.MapArray.from_arrays(offsets, keys, items, mask=nulls)
    return type(array).from_arrays(offsets, _apply_binding(children[0], array.values), mask=nulls)
