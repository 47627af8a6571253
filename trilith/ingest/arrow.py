"""Typed wrappers for PyArrow operations whose own type stubs are wrong or missing."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any, cast

import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.columns.arrow import to_simplest_type
from trilith.model.columns.values import unify_types

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import numpy as np
    import numpy.typing as npt

    from trilith.base.arrays import I32, Bool

    ArrowArray = pa.Array[Any]

# The offsets of ordinary strings and lists have 32 bits.
_MOST_OFFSET = 2**31 - 1


def as_arrow_file(data: bytes) -> IO[Any]:
    """Wrap bytes in a file object that Arrow reads without copying."""
    return cast("IO[Any]", pa.BufferReader(data))


def serialize(records: pa.RecordBatch) -> bytes:
    """Serialize one record batch as an Arrow IPC stream."""
    out = pa.BufferOutputStream()
    with pa.ipc.new_stream(out, records.schema) as stream:
        stream.write_batch(records)
    return out.getvalue().to_pybytes()


def split_batch(records: pa.RecordBatch, target_bytes: int) -> Iterator[pa.RecordBatch]:
    """Split a batch into slices of about `target_bytes`. Only a single record can exceed twice that size.

    That limit excludes data that even an empty slice keeps, such as a column's dictionary.
    """
    rows = records.num_rows
    # The rows per slice, if all rows had the average size. The added 1 avoids a division by zero.
    step = max(1, min(rows, rows * target_bytes // (records.nbytes + 1)))
    for begin in range(0, rows, step):
        part = records.slice(begin, step)
        can_split_further = 1 < step < rows
        if can_split_further and _own_bytes(part) > 2 * target_bytes:
            yield from split_batch(part, target_bytes)  # its records are larger than the average
        else:
            yield part


def _own_bytes(part: pa.RecordBatch) -> int:
    """Return the serialized size of a slice's records. Reading `nbytes` would take several times as long."""
    return pa.ipc.get_record_batch_size(part) - pa.ipc.get_record_batch_size(part.slice(0, 0))


def arrow_array(values: npt.NDArray[np.generic]) -> ArrowArray:
    """Convert a 1-D NumPy array to an Arrow array, without copying if it is contiguous."""
    return cast("ArrowArray", pa.array(cast("Any", values)))


def list_array(offsets: I32, values: npt.NDArray[np.generic]) -> ArrowArray:
    """Build an Arrow list array whose element i is values[offsets[i]:offsets[i + 1]]."""
    arrays = cast("Any", (pa.array(cast("Any", offsets)), pa.array(cast("Any", values))))
    return cast("ArrowArray", pa.ListArray.from_arrays(*arrays))


def join_strings(*parts: ArrowArray | str, separator: str = "") -> ArrowArray:
    """Join string columns row by row. A `str` is the same in every row, and a null makes the result null."""
    return cast("ArrowArray", pc.call_function("binary_join_element_wise", [*parts, separator]))


def filter_rows(batch: pa.RecordBatch, mask: Bool) -> pa.RecordBatch:
    """Return the rows where `mask` is True, simplifying column types that Arrow cannot filter."""
    chosen = cast("pa.BooleanArray", arrow_array(mask))
    try:
        return batch.filter(chosen)
    except pa.ArrowNotImplementedError:
        columns = [to_simplest_type(column) for column in batch.columns]
        return pa.RecordBatch.from_arrays(columns, names=batch.schema.names).filter(chosen)


def without_view_types(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Convert string and binary views, from which Arrow cannot take rows, to ordinary columns, also nested ones.

    A column that Arrow cannot convert, such as a union of views, becomes null.
    """
    for index, kind in enumerate(batch.schema.types):
        if _has_views(kind):
            column: Any = batch.column(index)
            try:
                column = column.cast(_plain_type(kind))
            except pa.ArrowException:
                column = pa.nulls(len(column))
            if _has_views(column.type):
                column = pa.nulls(len(column))
            batch = batch.set_column(index, batch.schema.names[index], column)
    return batch


def _has_views(kind: Any) -> bool:
    if pa.types.is_string_view(kind) or pa.types.is_binary_view(kind):
        return True
    return any(_has_views(kind.field(index).type) for index in range(kind.num_fields))


def decode_columns(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Convert views, run-end encodings and dictionaries to plain columns.

    Arrow cannot take rows from the first two, and a single row of a dictionary column keeps the whole dictionary.
    """
    for index, kind in enumerate(batch.schema.types):
        plain = _plain_type(kind)
        if plain != kind:
            column: Any = to_simplest_type(batch.column(index))
            batch = batch.set_column(index, batch.schema.names[index], column.cast(plain))
    return batch


def _plain_type(kind: Any) -> Any:
    if pa.types.is_dictionary(kind) or pa.types.is_run_end_encoded(kind):
        return _plain_type(kind.value_type)
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        values = _plain_type(kind.value_type)
        return kind if values == kind.value_type else pa.list_(values)
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(_plain_type(kind.value_type), kind.list_size) if _has_views(kind) else kind
    if pa.types.is_map(kind) and _has_views(kind):
        return pa.map_(_plain_type(kind.key_type), _plain_type(kind.item_type))
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_plain_type(field.type)) for field in kind])
    if pa.types.is_string_view(kind):
        return pa.string()
    return pa.binary() if pa.types.is_binary_view(kind) else kind


def table_to_batch(table: pa.Table) -> pa.RecordBatch:
    """Combine a table's rows into a single record batch. A column above 2 GiB gets a type with 64-bit offsets."""
    if not table.num_rows:
        return pa.RecordBatch.from_pylist([], schema=table.schema)

    # If offsets overflow, Arrow leaves a column of strings in several chunks, and rejects a nested column.
    with suppress(pa.ArrowInvalid):
        batches = table.combine_chunks().to_batches()
        if len(batches) == 1:
            return batches[0]
        del batches  # this copy would double the memory of the concatenation below
    columns = [_concat_arrays(column.chunks) for column in table.columns]
    return pa.RecordBatch.from_arrays(columns, names=table.schema.names)


def _concat_arrays(arrays: Sequence[ArrowArray]) -> ArrowArray:
    """Concatenate arrays of one type, with 64-bit offsets if they need them."""
    try:
        return pa.concat_arrays(arrays)
    except pa.ArrowInvalid:
        if sum(array.nbytes for array in arrays) <= _MOST_OFFSET:
            raise
    kind = _with_large_offsets(arrays[0].type)
    return pa.concat_arrays([array.cast(kind) for array in arrays])


def _with_large_offsets(kind: Any) -> Any:
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return pa.large_list(_with_large_offsets(kind.value_type))
    if pa.types.is_map(kind):
        return pa.map_(_with_large_offsets(kind.key_type), _with_large_offsets(kind.item_type))
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_with_large_offsets(field.type)) for field in kind])
    if pa.types.is_string(kind):
        return pa.large_string()
    return pa.large_binary() if pa.types.is_binary(kind) else kind


def concat_batches(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    """Concatenate one or more batches, unifying column types and filling missing columns with nulls."""
    if len(batches) == 1:
        return batches[0]
    if all(batch.schema == batches[0].schema for batch in batches):
        return table_to_batch(pa.Table.from_batches(list(batches)))

    # Each column gets one piece of nulls for a whole run of batches that lack it. With one for each batch, the time
    # would be quadratic if every batch had columns of its own.
    pieces: dict[str, list[Any]] = defaultdict(list)
    filled_rows: dict[str, int] = defaultdict(int)
    rows = 0
    for batch in batches:
        for name, column in zip(batch.schema.names, batch.columns, strict=True):
            if filled_rows[name] < rows:
                pieces[name].append(pa.nulls(rows - filled_rows[name]))
            pieces[name].append(column)
            filled_rows[name] = rows + batch.num_rows
        rows += batch.num_rows

    columns = []
    for name, arrays in pieces.items():
        if filled_rows[name] < rows:
            arrays.append(pa.nulls(rows - filled_rows[name]))
        columns.append(_concat_arrays(unify_types(arrays)))
    return pa.RecordBatch.from_arrays(columns, names=list(pieces))
