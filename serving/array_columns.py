"""Serialize Arrow and NumPy columns as Column messages, without creating a Python object for each value.

All columns of one type are encoded together in protobuf's wire format
(https://protobuf.dev/programming-guides/encoding). This uses no kernel, because a client must not wait for a compiler.

A Column message holds all its values in one of the nested messages Strings, Ints and Numbers, and optionally `lengths`,
the number of values in each row. The helpers raise a bare TypeError for values that they cannot encode. Such columns
are omitted from the result, and the caller must encode them.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from contextlib import suppress
from functools import lru_cache, reduce
from itertools import compress, pairwise
from operator import iadd
from typing import TYPE_CHECKING, Any, NamedTuple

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

# The field numbers in a Column message.
_STRINGS = 2
_INTS = 3
_NUMBERS = 4
_LENGTHS = 6
# The field number of the values within Strings, Ints and Numbers.
_VALUES = 1
# The wire type of a field that starts with its size. A field's tag is its number << 3 | its wire type.
_LENGTH_DELIMITED = 2

# A list costs protobuf about as much as this many single values.
_LIST_COST = 10
# Protobuf encodes fewer single values than this faster, because each array operation has a fixed cost.
_FEWEST_VALUES = 1_500
# Varints of equal length are much faster to encode. Up to this share are padded for that, which suits hashed IDs.
_MOST_PADDED = 0.05
# The varint of an integer below 2^63 has at most this many bytes.
_WIDEST_PADDED = 9

ARROW_ARRAYS: Any = (pa.Array, pa.ChunkedArray)
_LIST_TYPES = (pa.ListType, pa.LargeListType, pa.FixedSizeListType)


class _Flattened(NamedTuple):
    """The concatenated values of some columns of one type.

    values: Arrow strings or a NumPy array.
    lengths: The number of values in each row, or None if it is always 1.
    has_lists: Whether the rows are lists, rather than single values that may be missing.
    """

    values: Any
    lengths: I64 | None = None
    has_lists: bool = False


@lru_cache(1 << 13)
def field_header(number: int, size: int) -> bytes:
    """Return the bytes before a length-delimited field whose number is below 16."""
    header = [number << 3 | _LENGTH_DELIMITED]
    while size > 0x7F:
        header.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*header, size])


@lru_cache(1 << 13)
def _values_header(number: int, size: int) -> bytes:
    """Return the bytes before a column's values. A column without any is sent as strings."""
    if number == _STRINGS or not size:
        return field_header(_STRINGS, size)
    # Numbers are one packed field inside their message, and need its header too. Each string already has its own.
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
                messages = _encode_group(len(members), len(batch), _Flattened(matrix.ravel("F")))
                encoded.update(zip(members, messages, strict=True))
    return names, encoded


@lru_cache(16)
def _group_numbers(serialized: bytes) -> tuple[list[str], list[list[int]]]:
    """Return a schema's names, and the indices of the columns of each numeric type."""
    schema = pa.ipc.read_schema(pa.py_buffer(serialized))
    groups = defaultdict(list)
    for index, kind in enumerate(schema.types):
        if pt.is_integer(kind) or pt.is_floating(kind):
            groups[kind].append(index)
    return schema.names, [*groups.values()]


def encode_arrays(columns: Mapping[int, Any]) -> dict[int, Encoded]:
    """Return Column messages without names, by the index of their column.

    The result omits the columns that are not arrays, are too small, or have unusual values.
    """
    # Group the columns by type and shape, because a group is concatenated and encoded at once. A key ends with the type
    # of a list's elements, or None.
    groups: dict[tuple[Any, ...], list[int]] = defaultdict(list)
    for index, column in columns.items():
        if type(column) is np.ndarray and column.ndim in (1, 2) and column.size:
            first = column[0]  # in an object column of arrays, the first array stands for all
            if first is None:
                first = next((cell for cell in column if cell is not None), None)
            element_type = first.dtype.num if type(first) is np.ndarray else None
            groups[column.dtype.num, column.shape, element_type].append(index)
        elif isinstance(column, ARROW_ARRAYS) and len(column):
            kind = column.type  # a type is slow to hash, so the key has its numbers
            element_type = kind.value_type.id if isinstance(kind, _LIST_TYPES) else None
            size = kind.list_size if isinstance(kind, pa.FixedSizeListType) else None
            groups[kind.id, len(column), size, element_type].append(index)

    encoded: dict[int, Encoded] = {}
    for (*_, element_type), members in groups.items():
        group = [columns[index] for index in members]
        cost_per_row = 1 if element_type is None else _LIST_COST
        if len(group) * len(group[0]) * cost_per_row >= _FEWEST_VALUES:
            with suppress(TypeError, ValueError, pa.ArrowException):
                flatten = _flatten_numpy if isinstance(group[0], np.ndarray) else _flatten_arrow
                messages = _encode_group(len(group), len(group[0]), flatten(group))
                encoded.update(zip(members, messages, strict=True))
    return encoded


def _flatten_arrow(columns: list[Any]) -> _Flattened:
    """Concatenate Arrow columns of one type. Raises TypeError or ValueError for unusual values."""
    chunks = ([column] if isinstance(column, pa.Array) else column.chunks for column in columns)
    values: Any = to_simplest_type(pa.concat_arrays([chunk for part in chunks for chunk in part]))
    # Plain lists are flattened directly. Other lists, and single values of which some are missing, go through as_lists().
    lengths = None
    has_lists = is_list(values.type)
    if type(values) in (pa.ListArray, pa.LargeListArray) and not values.null_count:
        # Concatenation has removed any values outside the lists.
        lengths = np.diff(values.offsets.to_numpy())
        values = to_simplest_type(values.values)
    elif has_lists or values.null_count:
        lists = as_lists(values)
        values = lists.values
        lengths = np.diff(lists.offsets)

    if values.null_count:
        raise TypeError
    if not pt.is_string(values.type):
        values = values.to_numpy()
    return _Flattened(values, lengths, has_lists)


def _flatten_numpy(columns: list[Any]) -> _Flattened:
    """Flatten NumPy columns like _flatten_arrow()."""
    if columns[0].ndim == 2:
        matrix = np.concatenate(columns)
        return _Flattened(matrix.ravel(), np.full(len(matrix), matrix.shape[1]), has_lists=True)
    if columns[0].dtype != object:
        return _Flattened(np.concatenate(columns))

    # Each cell of an object column must be None or an array, and the nonempty arrays must have one type.
    cells: list[Any] = reduce(iadd, map(np.ndarray.tolist, columns))  # concatenates the columns
    types = set(map(type, cells))
    if types - {type(None)} != {np.ndarray}:
        raise TypeError

    if type(None) in types:
        sizes = [0 if cell is None else len(cell) for cell in cells]
    else:
        sizes = [*map(len, cells)]
    cells = [*compress(cells, sizes)]  # without the empty ones
    dtypes = [cell.dtype for cell in cells]
    has_one_dtype = bool(cells) and dtypes.count(dtypes[0]) == len(cells)
    if not has_one_dtype:
        raise TypeError

    # These are the sizes as an int64 array.
    lengths = np.frombuffer(struct.pack(f"{len(sizes)}q", *sizes), np.int64)
    # Joining bytes is three times as fast as np.concatenate(). It raises for strided arrays, as reshape() does for nested ones.
    values = np.frombuffer(b"".join(cells), dtypes[0]).reshape(lengths.sum())
    return _Flattened(values, lengths, has_lists=True)


def _encode_group(count: int, size: int, flattened: _Flattened) -> list[Encoded]:
    """Serialize `count` flattened columns of `size` rows. Raises TypeError or ValueError for unusual values."""
    values, lengths, has_lists = flattened
    # Column i has values[bounds[i]:bounds[i + 1]]. `row_bounds` divides `lengths` in the same way.
    bounds = row_bounds = np.arange(count + 1) * size
    if lengths is not None:
        bounds = np.zeros_like(row_bounds)
        lengths.reshape(count, size).sum(axis=1).cumsum(out=bounds[1:])

    # `parts` gets the encoded values of each column. Unsigned integers must fit in an int64.
    if not isinstance(values, np.ndarray):
        field_number = _STRINGS
        parts = _encode_strings(values, bounds)
    elif values.ndim > 1:
        raise TypeError
    elif values.dtype.kind == "f":
        field_number = _NUMBERS
        parts = _split(values.astype("<f8").view(np.uint8), 8 * bounds)
    elif values.dtype.kind == "i" or (values.dtype.kind == "u" and int(values.max()) < 1 << 63):
        field_number = _INTS
        parts = _split(*_encode_varints(values, bounds))
    else:
        raise TypeError

    # A column needs its lengths if it has lists, or a missing value, whose length is 0. Without lists, every length is
    # the single byte 0 or 1, so the bytes can be searched for a 0.
    tails = [b""] * count
    if lengths is not None:
        for index, part in enumerate(_split(*_encode_varints(lengths, row_bounds))):
            if has_lists or 0 in part:
                tails[index] = field_header(_LENGTHS, len(part)) + part
    headers = [_values_header(field_number, len(part)) for part in parts]
    return [*zip(headers, parts, tails, strict=True)]


def _split(data: Any, bounds: I32 | I64) -> list[memoryview]:
    view = memoryview(data)
    return [view[begin:end] for begin, end in pairwise(bounds.tolist())]


def _encode_varints(values: Any, bounds: I64) -> tuple[U8, I64]:
    """Return the varints of integers, and the byte offset of each index in `bounds`."""
    # A varint has seven bits in each byte, and the top bit says that more bytes follow.
    rest = values.astype(np.uint64)
    width = (int(rest.max(initial=0)).bit_length() + 6) // 7  # the bytes of the longest varint
    if width <= 1:
        return rest.astype(np.uint8), bounds
    if width <= _WIDEST_PADDED:
        # Parsers accept a varint that is padded with zero digits, so a few shorter ones can get the full width.
        shorter = np.count_nonzero(rest < np.uint64(1 << 7 * (width - 1)))
        if shorter < _MOST_PADDED * len(rest):
            return _pad_varints(rest, width), width * bounds

    # Write all varints at full width, and then drop the zero bytes after the end of each.
    digits = np.empty((len(rest), width), np.uint8)
    sizes = np.ones(len(rest), np.uint8)
    for position in range(width):
        # This takes eight bits, but the eighth is set only if more follow, in which case it must be set anyway.
        digit = rest.astype(np.uint8)
        rest >>= np.uint64(7)
        has_more = rest.astype(np.bool_).view(np.uint8)
        digits[:, position] = digit | has_more * np.uint8(0x80)
        sizes += has_more

    offsets = np.zeros(len(rest) + 1, np.int64)
    offsets[1:] = sizes
    # Within a varint, a byte is 0 only if the whole value is 0, and then the first byte must stay.
    is_used = digits != 0
    is_used[:, 0] = True
    return digits[is_used], offsets.cumsum(out=offsets)[bounds]


def _pad_varints(values: U64, width: int) -> U8:
    """Return varints that all have `width` bytes, at most 9. This overwrites `values`."""
    # The low 56 bits become the first eight bytes, and the other bits the ninth.
    varints = np.empty(len(values), [("low", "<u8"), ("high", "u1")])
    moved = values >> np.uint64(56)
    varints["high"] = moved
    values &= np.uint64((1 << 56) - 1)

    # Give each 7-bit digit its own byte. First move the upper 28 bits up by 4, then the upper 14 bits of each 32 by 2, and
    # then the upper 7 bits of each 16 by 1.
    # Adding x * (2^shift - 1) replaces the masked bits x by x << shift.
    for mask, shift in (0x00FFFFFFF0000000, 4), (0x0FFFC0000FFFC000, 2), (0x3F803F803F803F80, 1):
        np.bitwise_and(values, np.uint64(mask), out=moved)
        if shift > 1:
            moved *= np.uint64((1 << shift) - 1)
        values += moved

    # Set the top bit of every byte but the last.
    values |= np.uint64(int.from_bytes(b"\x80" * (width - 1)))
    varints["low"] = values
    return varints.view(np.uint8).reshape(-1, _WIDEST_PADDED)[:, :width].ravel()


def _encode_strings(values: Any, bounds: I64) -> list[memoryview]:
    """Return a Strings message for each range of values."""
    sizes = pc.call_function("binary_length", [values]).to_numpy()
    data, offsets = _encode_varints(sizes, np.arange(len(sizes) + 1))
    # Each string follows a tag and its size.
    data = np.insert(data, offsets[:-1], _VALUES << 3 | _LENGTH_DELIMITED)
    # Header i moves by the i tags that were inserted before it.
    offsets += np.arange(len(offsets))
    buffers: Any = [None, pa.py_buffer(offsets.astype(np.int32).data), pa.py_buffer(data.data)]
    headers = pa.Array.from_buffers(pa.binary(), len(values), buffers)

    # Joining each header with its string lays out all fields in one buffer, whose offsets give the columns' bounds.
    fields = pc.call_function("binary_join_element_wise", [headers, values.view(pa.binary()), b""])
    _, ends, joined = fields.buffers()
    return _split(joined, np.frombuffer(ends, np.int32)[bounds])
