"""Measure records in bytes, so that chunks and batches can be bounded (docs/design/sources.md#memory).

A record's *size* is the number of bytes in its strings and lists once they are decoded. It does not depend on how a
column is encoded or sliced. Single numbers do not count, because the number of columns already bounds them.
"""

from __future__ import annotations

import sys
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.arrow import decode_columns

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, Bool

# A chunk or a batch of long records ends at this size.
CHUNK_BYTES = 64 << 20
# A sample of the data ends at this size.
SAMPLE_BYTES = 2 * CHUNK_BYTES
# Training takes many times the size of a long list, for its IDs and their lookups. So in a batch or a queue, a record
# above this size counts several times. No record of numbers, vectors and ordinary histories is that long.
_VERY_LONG_BYTES = 64 << 10
VERY_LONG_WEIGHT = 4
# The default of source.max_record_bytes.
MAX_RECORD_BYTES = 1 << 20
# Each element of a list counts as at least this size, because even a bit or a null becomes a number in training.
_LEAST_ELEMENT_BYTES = 4
_TEXT_TYPES = frozenset([pa.string().id, pa.binary().id])
_LARGE_TEXT_TYPES = frozenset([pa.large_string().id, pa.large_binary().id])
_VIEW_TYPES = frozenset([pa.string_view().id, pa.binary_view().id])


def record_sizes(rows: pa.RecordBatch) -> I64:
    """Return the size of each row, int64[n], without decoding any column. The batch must be valid."""
    sizes = np.zeros(rows.num_rows, np.int64)
    for index, kind in enumerate(rows.schema.types):
        if not is_fixed_size(kind):
            sizes += _value_sizes(rows.column(index))
    return sizes


def training_weight(size_bytes: I64 | float) -> I64:
    """Return how many times each size counts toward the limit of a batch or of a queue."""
    return np.where(size_bytes > _VERY_LONG_BYTES, VERY_LONG_WEIGHT, 1)


def training_sizes(rows: pa.RecordBatch) -> I64:
    """Return the size with which each row counts toward the limit of a batch, int64[n]."""
    sizes = record_sizes(rows)
    return sizes * training_weight(sizes)


def may_exceed(rows: pa.RecordBatch | pa.Table, size_bytes: float) -> bool:
    """Return False if a cheap check shows that the rows' total size is at most `size_bytes`."""
    return rows.get_total_buffer_size() > size_bytes or any(map(_may_expand, rows.schema.types))


def memory_bytes(rows: pa.RecordBatch) -> int:
    """Return the memory that a batch or a slice takes with all its columns, but without their dictionaries."""
    try:
        return pa.ipc.get_record_batch_size(rows)  # `nbytes` takes ten times as long
    except pa.ArrowInvalid:  # a column is nested too deeply for Arrow's IPC format
        return rows.nbytes


def size_bounds(
    sizes: I64, most_bytes: float, most_records: int = sys.maxsize
) -> list[tuple[int, int]]:
    """Split records into consecutive ranges [begin, end) that are within both limits, or have only one record."""
    before = np.concatenate([[0], sizes.cumsum()])
    cuts = [0]
    while (begin := cuts[-1]) < len(sizes):
        fitting_end = int(before.searchsorted(before[begin] + most_bytes, "right")) - 1
        cuts.append(max(begin + 1, min(fitting_end, begin + most_records)))
    return list(pairwise(cuts))


def split_by_size(rows: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a batch as it is, or as decoded parts of at most CHUNK_BYTES if it is larger."""
    sizes = record_sizes(rows)
    if sizes.sum() <= CHUNK_BYTES:
        yield rows
        return
    for begin, end in size_bounds(sizes, CHUNK_BYTES):
        yield copy_decoded(rows.slice(begin, end - begin))


def copy_decoded(rows: pa.RecordBatch, is_kept: Bool | None = None) -> pa.RecordBatch:
    """Return a copy of the rows, or of those in a mask, with plain columns. No other row is ever decoded."""
    if is_kept is None:
        is_kept = np.ones(rows.num_rows, np.bool_)
    # The edges alternate between the begins and the ends of the runs of kept rows.
    edges = np.flatnonzero(np.diff(is_kept, prepend=False, append=False))
    runs = edges.reshape(-1, 2).tolist() or [[0, 0]]

    # Arrow can concatenate every type, but it cannot filter views or run-end encodings.
    columns = [
        pa.concat_arrays([column.slice(begin, end - begin) for begin, end in runs])
        for column in rows.columns
    ]
    return decode_columns(pa.RecordBatch.from_arrays(columns, names=rows.schema.names))


def is_fixed_size(kind: pa.DataType) -> bool:
    """Return whether a type is a single number, time or null, which adds nothing to a record's size."""
    return pt.is_primitive(kind) or pt.is_decimal(kind) or pt.is_null(kind)


def _may_expand(kind: Any) -> bool:
    """Return whether a column's size may exceed that of its buffers."""
    if kind.id in _TEXT_TYPES or kind.id in _LARGE_TEXT_TYPES or is_fixed_size(kind):
        return False
    if pt.is_list(kind) or pt.is_large_list(kind) or pt.is_fixed_size_list(kind):
        element = kind.value_type
        if is_fixed_size(element):
            return pt.is_null(element) or element.bit_width < 8 * _LEAST_ELEMENT_BYTES
        return _may_expand(element)
    return True


def _value_sizes(values: Any) -> I64:
    """Return the size of each value of an Arrow array."""
    kind = values.type
    count = len(values)
    if not count or is_fixed_size(kind):
        return np.zeros(count, np.int64)

    if kind.id in _TEXT_TYPES or kind.id in _LARGE_TEXT_TYPES:
        offset_type = np.int32 if kind.id in _TEXT_TYPES else np.int64
        end = values.offset + count + 1
        return np.diff(np.frombuffer(values.buffers()[1], offset_type, end)[values.offset :])
    if kind.id in _VIEW_TYPES:
        # A view has four 32-bit words, of which the first is the length.
        words = np.frombuffer(values.buffers()[1], np.int32, 4 * (values.offset + count))
        return np.where(np.asarray(values.is_valid()), words[4 * values.offset :: 4], 0)
    if pt.is_fixed_size_binary(kind):
        return np.full(count, kind.byte_width)

    if isinstance(kind, pa.BaseExtensionType):
        return _value_sizes(values.storage)
    if pt.is_dictionary(kind):
        # A null points to the added size of 0.
        entry_sizes = np.append(_value_sizes(values.dictionary), 0)
        indices = values.indices
        if indices.null_count:
            indices = indices.cast(pa.int64()).fill_null(-1)
        sizes: I64 = entry_sizes[indices.to_numpy()]
        return sizes
    if pt.is_run_end_encoded(kind):
        positions = np.arange(values.offset, values.offset + count)
        runs: I64 = values.run_ends.to_numpy().searchsorted(positions, "right")
        return _value_sizes(values.values)[runs]

    if pt.is_struct(kind):
        members = (_value_sizes(values.field(index)) for index in range(kind.num_fields))
        return sum(members, np.zeros(count, np.int64))
    if pt.is_union(kind):
        return np.full(count, values.nbytes // count)
    return _list_sizes(values)


def _list_sizes(lists: Any) -> I64:
    """Return the size of each value of a nonempty array of lists or maps."""
    kind = lists.type
    if pt.is_fixed_size_list(kind):
        begins = np.arange(lists.offset, lists.offset + len(lists)) * kind.list_size
        ends = begins + kind.list_size
    elif pt.is_list_view(kind) or pt.is_large_list_view(kind):
        begins = lists.offsets.to_numpy().astype(np.int64)
        ends = begins + lists.sizes.to_numpy()
    else:
        offsets = lists.offsets.to_numpy().astype(np.int64)
        begins = offsets[:-1]
        ends = offsets[1:]

    elements = lists.values  # this ignores the slice of `lists`
    sizes: I64 = (ends - begins) * _element_bytes(elements.type)
    if not is_fixed_size(elements.type):
        first = int(begins.min())
        used = elements.slice(first, int(ends.max()) - first)
        before = np.concatenate([[0], _value_sizes(used).cumsum(dtype=np.int64)])
        sizes += before[ends - first] - before[begins - first]
    return sizes


def _element_bytes(kind: Any) -> int:
    """Return the bytes that each element of a list takes, besides the contents of its own strings and lists."""
    if pt.is_dictionary(kind) or pt.is_run_end_encoded(kind):
        return _element_bytes(kind.value_type)
    size_bytes = 0
    if pt.is_struct(kind):
        size_bytes = sum(_element_bytes(field.type) for field in kind)
    elif is_fixed_size(kind) and not pt.is_null(kind):
        size_bytes = kind.bit_width // 8
    return max(size_bytes, _LEAST_ELEMENT_BYTES)
