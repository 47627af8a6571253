"""The packed column, in which an impression carries all statistics that it was served with (docs/design/joiner.md#impressions).

Each value holds one little-endian float32 per statistic. The column's name lists the statistics, because a
name is the only description that every stage preserves, and that keeps two layouts from being concatenated.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.columns.values import unify_types

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import F32, Bool
    from trilith.model.columns.arrow import Column

_PREFIX = "statistics as served "
_FLOAT = np.dtype("<f4")


def packed_column_name(members: Sequence[str]) -> str:
    """Return the name of the column that packs these statistics, in this order."""
    return _PREFIX + json.dumps(list(members), separators=(",", ":"))


def packed_statistic_names(name: str) -> tuple[str, ...]:
    """Return the statistics in the column with this name, or () if it is not a packed column."""
    return _parse_member_names(name) if name.startswith(_PREFIX) else ()


def pack_column(values: F32) -> Column:
    """Convert float32[n, k] to a packed column."""
    rows, width = values.shape
    offsets = np.arange(rows + 1, dtype=np.int32) * np.int32(width * _FLOAT.itemsize)
    data = np.ascontiguousarray(values, _FLOAT).reshape(-1)
    buffers: Any = [None, pa.py_buffer(offsets.data), pa.py_buffer(data.data)]
    return pa.Array.from_buffers(pa.binary(), rows, buffers)


def unpack_column(column: Column, width: int) -> tuple[F32, Bool]:
    """Return the values of a packed column's valid rows (float32[m, width]), and a mask of those rows.

    A row is not valid if it is null, or is not `width` numbers. The values may be a read-only view.
    """
    size = len(column)
    if not size or column.type not in (pa.binary(), pa.large_binary()):
        return np.empty((0, width), np.float32), np.zeros(size, np.bool_)

    buffers: Any = column.buffers()  # the validity bitmap, the offsets and the bytes
    offset_type = np.int32 if column.type == pa.binary() else np.int64
    skipped_bytes = column.offset * offset_type().itemsize  # the column may be a slice
    offsets: Any = np.frombuffer(buffers[1], offset_type, size + 1, skipped_bytes)
    is_valid = offsets[1:] - offsets[:-1] == width * _FLOAT.itemsize
    if column.null_count:
        is_valid &= column.is_valid().to_numpy(zero_copy_only=False)

    float_count = int(np.count_nonzero(is_valid)) * width
    if not float_count:
        return np.empty((0, width), np.float32), is_valid
    # If invalid rows take up bytes between the valid ones, drop them first.
    if offsets[-1] - offsets[0] != float_count * _FLOAT.itemsize:
        return unpack_column(column.filter(pa.array(is_valid)), width)[0], is_valid
    values = np.frombuffer(buffers[2], _FLOAT, float_count, int(offsets[0]))
    return values.reshape(-1, width), is_valid


def unpack_statistic(name: str, column: Column, member: str) -> Column:
    """Return one statistic of the packed column `name`, with null where a row has none."""
    members = packed_statistic_names(name)
    values, is_valid = unpack_column(column, len(members))
    statistic = np.zeros(len(column), np.float32)
    statistic[is_valid] = values[:, members.index(member)]
    numbers: Column = pa.array(statistic, mask=None if is_valid.all() else ~is_valid)
    return numbers


def unpack_columns(records: pa.RecordBatch) -> pa.RecordBatch:
    """Replace each packed column with one column per statistic, for people and for other programs."""
    if not any(map(packed_statistic_names, records.schema.names)):
        return records

    stored = dict(zip(records.schema.names, records.columns, strict=True))
    columns = {name: column for name, column in stored.items() if not packed_statistic_names(name)}
    for name, column in stored.items():
        for member in packed_statistic_names(name):
            columns[member] = coalesce_columns(
                [unpack_statistic(name, column, member), columns.get(member)]
            )
    return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))


def coalesce_columns(columns: Iterable[Column | None]) -> Column:
    """Return each row's first value that is not null. At least one column must be given."""
    present = [column for column in columns if column is not None]
    if len(present) == 1:
        return present[0]
    merged: Column = pc.call_function("coalesce", unify_types(present))
    return merged


@lru_cache(maxsize=64)
def _parse_member_names(name: str) -> tuple[str, ...]:
    try:
        members = json.loads(name.removeprefix(_PREFIX))
    except ValueError, RecursionError:
        return ()
    is_valid = isinstance(members, list) and all(isinstance(member, str) for member in members)
    return tuple(members) if is_valid else ()
