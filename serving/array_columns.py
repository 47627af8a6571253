"""Serialize Arrow and NumPy columns as Column messages, without creating a Python object for each value.

All columns of one type are encoded together, into the bytes that protobuf would write
(https://protobuf.dev/programming-guides/encoding). This uses no kernel, because a client must not wait for a compiler.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, compress, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.model.columns.arrow import as_lists, is_list

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I32, I64

# The field numbers in Column, and that of the values within Strings, Ints and Numbers.
_STRINGS, _INTS, _NUMBERS, _LENGTHS, _VALUES = 2, 3, 4, 6, 1
# Protobuf encodes fewer single values than this faster, because each array operation has a fixed cost.
_FEWEST_VALUES = 1_500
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


def encode_arrays(columns: Sequence[Any]) -> dict[int, bytes]:
    """Return Column messages without names, by the index of their column.

    The result omits the columns that are not arrays, are too small, or have unusual values.
    """
    groups: dict[tuple[Any, ...], list[int]] = defaultdict(list)
    for at, column in enumerate(columns):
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
    encoded: dict[int, bytes] = {}
    for (*_, inner), members in groups.items():
        group = [columns[at] for at in members]
        # A list costs protobuf about as much as ten single values.
        if len(group) * len(group[0]) * (1 if inner is None else 10) >= _FEWEST_VALUES:
            with suppress(TypeError, ValueError, pa.ArrowException):
                encoded.update(zip(members, _encode_group(group), strict=True))
    return encoded


def _concatenate(columns: list[Any]) -> Any:
    """Join columns of one type into an Arrow array. Raises TypeError or ValueError for unusual values."""
    if not isinstance(columns[0], np.ndarray):
        chunks = ([column] if isinstance(column, pa.Array) else column.chunks for column in columns)
        return pa.concat_arrays([chunk for several in chunks for chunk in several])
    values: Any = np.concatenate(columns)
    offsets: Any = np.arange(len(values) + 1) * values.shape[1] if values.ndim == 2 else None
    if values.dtype == object:
        cells = values.tolist()
        if set(map(type, cells)) - {type(None)} != {np.ndarray}:
            raise TypeError
        lengths = [0 if cell is None else len(cell) for cell in cells]
        offsets = np.fromiter(accumulate(lengths, initial=0), np.int64)
        values = np.concatenate([*compress(cells, lengths)], casting="no")
    else:
        values = values.ravel()
    if values.dtype.kind not in "iuf":
        raise TypeError
    return pa.array(values) if offsets is None else pa.LargeListArray.from_arrays(offsets, values)


def _encode_group(columns: list[Any]) -> list[bytes]:
    """Serialize columns of one type and length. Raises like _concatenate()."""
    whole, rows = _concatenate(columns), len(columns[0])
    lists = as_lists(whole)
    values: Any = lists.values
    bounds = lists.offsets[::rows]
    if values.null_count:
        raise TypeError
    if pt.is_integer(values.type):
        number, (data, offsets) = _INTS, _encode_varints(values.cast(pa.int64()).to_numpy())
        parts = _split(data, offsets[bounds])
    elif pt.is_floating(values.type):
        number, parts = _NUMBERS, _split(values.to_numpy().astype("<f8").tobytes(), 8 * bounds)
    elif pt.is_string(values.type):
        number, parts = _STRINGS, _encode_strings(values, bounds)
    else:
        raise TypeError
    messages = [_values_header(number, len(part)) + part for part in parts]
    if (has_lists := is_list(whole.type)) or len(values) < len(whole):
        data, offsets = _encode_varints(np.diff(lists.offsets))
        for at, lengths in enumerate(_split(data, offsets[::rows])):
            if has_lists or 0 in lengths:
                messages[at] += field_header(_LENGTHS, len(lengths)) + lengths
    return messages


def _split(data: bytes, bounds: I32 | I64) -> list[bytes]:
    return [data[begin:end] for begin, end in pairwise(bounds.tolist())]


def _encode_varints(values: I64) -> tuple[bytes, I64]:
    """Return the varints of n integers, and their n + 1 offsets."""
    rest = values.astype(np.uint64)
    width = max(1, (int(rest.max(initial=0)).bit_length() + 6) // 7)
    digits = np.empty((len(rest), width), np.uint8)
    sizes = np.ones(len(rest), np.uint8)
    offsets = np.zeros(len(rest) + 1, np.int64)
    for at in range(width):
        digit = rest.astype(np.uint8)
        rest >>= np.uint64(7)
        has_more = rest.astype(np.bool_).view(np.uint8)
        digits[:, at] = digit | has_more * np.uint8(0x80)
        sizes += has_more
    is_used = digits != 0
    is_used[:, 0] = True
    offsets[1:] = sizes
    return digits[is_used].tobytes(), offsets.cumsum(out=offsets)


def _encode_strings(values: Any, bounds: I64) -> list[bytes]:
    """Return a Strings message for each range of values."""
    sizes = pc.call_function("binary_length", [values]).to_numpy()
    data, offsets = _encode_varints(sizes)
    # Each string follows a tag and its size.
    data = np.insert(np.frombuffer(data, np.uint8), offsets[:-1], _VALUES << 3 | 2).tobytes()
    offsets += np.arange(len(offsets))
    buffers: Any = [None, pa.py_buffer(offsets.astype(np.int32).data), pa.py_buffer(data)]
    headers = pa.Array.from_buffers(pa.binary(), len(values), buffers)
    fields = pc.call_function("binary_join_element_wise", [headers, values.view(pa.binary()), b""])
    _, ends, joined = fields.buffers()
    return _split(joined.to_pybytes(), np.frombuffer(ends, np.int32)[bounds])
