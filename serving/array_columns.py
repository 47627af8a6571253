"""Serialize Arrow and NumPy columns as Column messages, without creating a Python object for each value.

All columns of one type are encoded together in protobuf's wire format
(https://protobuf.dev/programming-guides/encoding). This uses no kernel, because a client must not wait for a compiler.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from contextlib import suppress
from functools import lru_cache, reduce
from itertools import compress, pairwise
from operator import iadd
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists, is_list, to_simplest_type

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I32, I64, U8, U64

    # The header, values and lengths of a Column message. They stay apart, so that the values are copied once.
    Encoded = tuple[bytes, bytes | memoryview, bytes]

# The field numbers in Column, and that of the values within Strings, Ints and Numbers.
_STRINGS, _INTS, _NUMBERS, _LENGTHS, _VALUES = 2, 3, 4, 6, 1
# Protobuf encodes fewer single values than this faster, because each array operation has a fixed cost.
_FEWEST_VALUES = 1_500
# Varints of equal length are much faster to encode. Up to this share are padded for that, which suits hashed IDs.
_MOST_PADDED = 0.05
ARROW_ARRAYS: Any = (pa.Array, pa.ChunkedArray)
_LIST_TYPES = (pa.ListType, pa.LargeListType, pa.FixedSizeListType)


@lru_cache(1 << 13)
def field_header(number: int, size: int) -> bytes:
    """Return the bytes before a length-delimited field whose number is below 16."""
    header = [number << 3 | 2]
    while size > 0x7F:
        header.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*header, size])


@lru_cache(1 << 13)
def _values_header(number: int, size: int) -> bytes:
    """Return the bytes before a column's values. A column without any is sent as strings."""
    if number == _STRINGS or not size:
        return field_header(_STRINGS, size)
    inner = field_header(_VALUES, size)
    return field_header(number, len(inner) + size) + inner


def encode_batch(batch: pa.RecordBatch) -> tuple[list[str], dict[int, Encoded]]:
    """Return a batch's names, and its plain numbers like encode_arrays(), without an object for each column."""
    names, groups = _group_numbers(batch.schema.serialize().to_pybytes())
    encoded: dict[int, Encoded] = {}
    for members in groups:
        if len(members) * len(batch) > _FEWEST_VALUES:
            with suppress(TypeError):  # nulls or oversized integers
                matrix = batch.select(members).to_tensor(row_major=False).to_numpy()
                messages = _encode_group(len(members), len(batch), matrix.ravel("F"), None, False)
                encoded.update(zip(members, messages, strict=True))
    return names, encoded


@lru_cache(16)
def _group_numbers(serialized: bytes) -> tuple[list[str], list[list[int]]]:
    """Return a schema's names, and the indices of the columns of each numeric type."""
    schema = pa.ipc.read_schema(pa.py_buffer(serialized))
    groups = defaultdict(list)
    for at, kind in enumerate(schema.types):
        if pt.is_integer(kind) or pt.is_floating(kind):
            groups[kind].append(at)
    return schema.names, [*groups.values()]


def encode_arrays(columns: Mapping[int, Any]) -> dict[int, Encoded]:
    """Return Column messages without names, by the index of their column.

    The result omits the columns that are not arrays, are too small, or have unusual values.
    """
    groups: dict[tuple[Any, ...], list[int]] = defaultdict(list)
    for at, column in columns.items():
        if type(column) is np.ndarray and column.ndim in (1, 2) and column.size:
            first = column[0]
            if first is None:
                first = next((cell for cell in column if cell is not None), None)
            inner = first.dtype.num if type(first) is np.ndarray else None
            groups[column.dtype.num, column.shape, inner].append(at)
        elif isinstance(column, ARROW_ARRAYS) and len(column):
            kind = column.type  # a type is slow to hash, so the key has its numbers
            inner = kind.value_type.id if isinstance(kind, _LIST_TYPES) else None
            size = kind.list_size if isinstance(kind, pa.FixedSizeListType) else None
            groups[kind.id, len(column), size, inner].append(at)
    encoded: dict[int, Encoded] = {}
    for (*_, inner), members in groups.items():
        group = [columns[at] for at in members]
        # A list costs protobuf about as much as ten single values.
        if len(group) * len(group[0]) * (1 if inner is None else 10) >= _FEWEST_VALUES:
            with suppress(TypeError, ValueError, pa.ArrowException):
                flatten = _flatten_numpy if isinstance(group[0], np.ndarray) else _flatten_arrow
                messages = _encode_group(len(group), len(group[0]), *flatten(group))
                encoded.update(zip(members, messages, strict=True))
    return encoded


def _flatten_arrow(columns: list[Any]) -> tuple[Any, I64 | None, bool]:
    """Return all values, their count in each row unless it is always 1, and whether the rows are lists.

    The values are Arrow strings or a NumPy array. Raises TypeError or ValueError for unusual values.
    """
    chunks = ([column] if isinstance(column, pa.Array) else column.chunks for column in columns)
    values: Any = to_simplest_type(pa.concat_arrays([chunk for part in chunks for chunk in part]))
    lengths = None
    has_lists = is_list(values.type)
    if type(values) in (pa.ListArray, pa.LargeListArray) and not values.null_count:
        # Concatenation has removed any values outside the lists.
        values, lengths = to_simplest_type(values.values), np.diff(values.offsets.to_numpy())
    elif has_lists or values.null_count:
        lists = as_lists(values)
        values = lists.values
        lengths = np.diff(lists.offsets)
    if values.null_count:
        raise TypeError
    return values if pt.is_string(values.type) else values.to_numpy(), lengths, has_lists


def _flatten_numpy(columns: list[Any]) -> tuple[Any, I64 | None, bool]:
    """Flatten NumPy columns like _flatten_arrow()."""
    if columns[0].ndim == 2:
        matrix = np.concatenate(columns)
        return matrix.ravel(), np.full(len(matrix), matrix.shape[1]), True
    if columns[0].dtype != object:
        return np.concatenate(columns), None, False
    cells: list[Any] = reduce(iadd, map(np.ndarray.tolist, columns))
    types = set(map(type, cells))
    if types - {type(None)} != {np.ndarray}:
        raise TypeError
    sizes = [*map(len, cells if len(types) == 1 else (() if c is None else c for c in cells))]
    cells = [*compress(cells, sizes)]
    dtypes = [cell.dtype for cell in cells]
    if not cells or dtypes.count(dtypes[0]) < len(cells):
        raise TypeError
    lengths = np.frombuffer(struct.pack(f"{len(sizes)}q", *sizes), np.int64)
    # Joining bytes is three times as fast as np.concatenate(). It raises for strided arrays, as reshape() does for nested ones.
    return np.frombuffer(b"".join(cells), dtypes[0]).reshape(lengths.sum()), lengths, True


def _encode_group(
    count: int, size: int, values: Any, lengths: I64 | None, has_lists: bool
) -> list[Encoded]:
    """Serialize `count` flattened columns of `size` rows. Raises TypeError or ValueError for unusual values."""
    bounds = rows = np.arange(count + 1) * size
    if lengths is not None:
        bounds = np.zeros_like(rows)
        lengths.reshape(count, size).sum(axis=1).cumsum(out=bounds[1:])
    if not isinstance(values, np.ndarray):
        number = _STRINGS
        parts = _encode_strings(values, bounds)
    elif values.ndim > 1:
        raise TypeError
    elif values.dtype.kind == "f":
        number = _NUMBERS
        parts = _split(values.astype("<f8").view(np.uint8), 8 * bounds)
    elif values.dtype.kind == "i" or (values.dtype.kind == "u" and int(values.max()) < 1 << 63):
        number = _INTS
        parts = _split(*_encode_varints(values, bounds))
    else:
        raise TypeError
    tails = [b""] * count
    if lengths is not None:
        for at, part in enumerate(_split(*_encode_varints(lengths, rows))):
            if has_lists or 0 in part:
                tails[at] = field_header(_LENGTHS, len(part)) + part
    return [*zip([_values_header(number, len(part)) for part in parts], parts, tails, strict=True)]


def _split(data: Any, bounds: I32 | I64) -> list[memoryview]:
    view = memoryview(data)
    return [view[begin:end] for begin, end in pairwise(bounds.tolist())]


def _encode_varints(values: Any, bounds: I64) -> tuple[U8, I64]:
    """Return the varints of integers, and the byte offset of each index in `bounds`."""
    rest = values.astype(np.uint64)
    width = (int(rest.max(initial=0)).bit_length() + 6) // 7
    if width <= 1:
        return rest.astype(np.uint8), bounds
    # A varint has seven bits in each byte, and the top bit says that more bytes follow.
    if width < 10 and np.count_nonzero(rest < np.uint64(1 << 7 * (width - 1))) < _MOST_PADDED * len(
        rest
    ):
        return _pad_varints(rest, width), width * bounds
    digits = np.empty((len(rest), width), np.uint8)
    sizes = np.ones(len(rest), np.uint8)
    for at in range(width):
        digit = rest.astype(np.uint8)
        rest >>= np.uint64(7)
        has_more = rest.astype(np.bool_).view(np.uint8)
        digits[:, at] = digit | has_more * np.uint8(0x80)
        sizes += has_more
    offsets = np.zeros(len(rest) + 1, np.int64)
    offsets[1:] = sizes
    is_used = digits != 0
    is_used[:, 0] = True
    return digits[is_used], offsets.cumsum(out=offsets)[bounds]


def _pad_varints(values: U64, width: int) -> U8:
    """Return varints that all have `width` bytes, at most 9. This overwrites `values`."""
    varints = np.empty(len(values), [("low", "<u8"), ("high", "u1")])
    moved = values >> np.uint64(56)
    varints["high"] = moved
    values &= np.uint64((1 << 56) - 1)
    # Move the halves of the 56 bits apart, then the quarters, then the eighths.
    for mask, shift in (0x00FFFFFFF0000000, 4), (0x0FFFC0000FFFC000, 2), (0x3F803F803F803F80, 1):
        np.bitwise_and(values, np.uint64(mask), out=moved)
        if shift > 1:
            moved *= np.uint64((1 << shift) - 1)
        values += moved
    values |= np.uint64(int.from_bytes(b"\x80" * (width - 1)))
    varints["low"] = values
    return varints.view(np.uint8).reshape(-1, 9)[:, :width].ravel()


def _encode_strings(values: Any, bounds: I64) -> list[memoryview]:
    """Return a Strings message for each range of values."""
    sizes = pc.call_function("binary_length", [values]).to_numpy()
    data, offsets = _encode_varints(sizes, np.arange(len(sizes) + 1))
    # Each string follows a tag and its size.
    data = np.insert(data, offsets[:-1], _VALUES << 3 | 2)
    offsets += np.arange(len(offsets))
    buffers: Any = [None, pa.py_buffer(offsets.astype(np.int32).data), pa.py_buffer(data.data)]
    headers = pa.Array.from_buffers(pa.binary(), len(values), buffers)
    fields = pc.call_function("binary_join_element_wise", [headers, values.view(pa.binary()), b""])
    _, ends, joined = fields.buffers()
    return _split(joined, np.frombuffer(ends, np.int32)[bounds])
