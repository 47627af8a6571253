"""Typed conversions from Arrow columns to NumPy arrays.

Arrow's type annotations are incomplete, so this module confines the resulting uses of Any.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I32, I64, U8, Bool

    Column = pa.Array[Any]

# Slices up to this size are checked value by value instead of being bisected further.
_HALVE_ABOVE = 8


def null_mask(column: Column) -> Bool:
    """Return a bool[n] mask of the column's nulls."""
    if not column.null_count:
        return np.zeros(len(column), np.bool_)
    mask: Bool = column.is_null().to_numpy(zero_copy_only=False)
    return mask


def to_int64_filled(column: Column) -> I64:
    """Convert an integer column to read-only int64[n], with 0 for null. uint64 values keep their bits."""
    filled: Any = column.fill_null(0) if column.null_count else column
    unsigned = pt.is_unsigned_integer(column.type)
    values: I64 = filled.to_numpy().astype(np.uint64 if unsigned else np.int64, copy=False)
    words = np.ascontiguousarray(values).view(np.int64)
    words.flags.writeable = False
    return words


def to_float64_filled(column: Column) -> F64:
    """Convert a numeric column to float64[n], with NaN for null. Do not modify it: it may be a view."""
    untyped: Any = column
    if pt.is_integer(column.type) and not column.null_count:
        numbers: F64 = untyped.to_numpy().astype(np.float64)
        return numbers
    wide: Any = column if pt.is_float64(column.type) else column.cast(pa.float64(), safe=False)
    values: F64 = wide.to_numpy(zero_copy_only=not column.null_count)
    return values


def text_buffers(column: Column) -> tuple[I32, U8]:
    """Return read-only views of a non-empty string column's offsets (int32[n + 1]) and bytes.

    Arrow buffers may or may not be writable, and numba would compile each kernel for both cases.
    """
    buffers: list[Any] = column.buffers()  # the validity bitmap, the offsets and the bytes
    starts = np.frombuffer(buffers[1], np.int32)[column.offset : column.offset + len(column) + 1]
    text = np.frombuffer(buffers[2] or b"", np.uint8)
    starts.flags.writeable = text.flags.writeable = False
    return starts, text


def to_string_list(column: Column) -> list[str | None]:
    """Return the values of a string column as Python objects."""
    texts: list[Any] = column.to_pylist()
    return texts


def take_rows(column: Column, rows: I64) -> Column:
    """Select rows (int64[k]) from a column. The index -1 gives null."""
    absent = rows < 0
    index: Any = pa.array(rows, mask=absent) if absent.any() else pa.array(rows)
    taken: Column = column.take(index)
    return taken


def oversized_rows(records: pa.RecordBatch, most_bytes: int) -> list[int]:
    """Return the rows that exceed `most_bytes`, by halving each range of rows that exceeds it.

    Decode any views and dictionaries first, because each of their rows would count the bytes of all rows.
    """
    if records.nbytes <= most_bytes:
        return []
    if records.num_rows <= 1:
        return list(range(records.num_rows))

    middle = records.num_rows // 2
    first_half = oversized_rows(records.slice(0, middle), most_bytes)
    second_half = oversized_rows(records.slice(middle), most_bytes)
    return first_half + [middle + row for row in second_half]


def dictionary_encode(column: Column) -> tuple[Column, I64]:
    """Return a column's distinct values and each row's index among them (int64[n], -1 for null)."""
    encoded: Any = column if isinstance(column, pa.DictionaryArray) else column.dictionary_encode()
    codes: Any = encoded.indices
    if codes.null_count:
        codes = codes.cast(pa.int64()).fill_null(-1)
    numbers: I64 = codes.to_numpy().astype(np.int64, copy=False)
    return encoded.dictionary, numbers


def to_simplest_type(column: Column) -> Column:
    """Convert a column to its simplest Arrow type, such as string for all string types.

    Dictionary and run-end encodings are decoded. UUIDs become 36-character strings, and other extension types
    become their storage type.
    """
    kind = column.type
    if pt.is_string(kind) or pt.is_integer(kind) or pt.is_floating(kind):
        return column

    untyped: Any = column
    if pt.is_dictionary(kind):
        return to_simplest_type(untyped.cast(kind.value_type))
    if pt.is_run_end_encoded(kind):
        return to_simplest_type(pc.call_function("run_end_decode", [column]))
    if isinstance(kind, pa.UuidType):
        texts = [
            None if value is None else str(uuid.UUID(bytes=value))
            for value in _storage_values(untyped)
        ]
        return pa.array(texts, pa.string())
    if isinstance(kind, pa.BaseExtensionType):
        return to_simplest_type(untyped.storage)
    if pt.is_large_string(kind) or pt.is_string_view(kind):
        return _to_small_offsets(column, pa.string())
    if pt.is_large_binary(kind) or pt.is_binary_view(kind) or pt.is_fixed_size_binary(kind):
        return _to_small_offsets(column, pa.binary())
    return column


def _to_small_offsets(column: Column, kind: pa.DataType) -> Column:
    narrow: Column
    try:
        narrow = column.cast(kind)
    except pa.ArrowInvalid:  # a slice may lie beyond 2 GiB in its buffer, but its copy starts at 0
        narrow = pa.concat_arrays([column]).cast(kind)
    return narrow


def _storage_values(column: Any) -> list[Any]:
    values: list[Any] = column.storage.to_pylist()
    return values


@dataclass(frozen=True, slots=True)
class ListColumn:
    """A column of n lists, where list i is values[offsets[i]:offsets[i + 1]]. Null is an empty list."""

    offsets: I64
    values: Column

    @property
    def column(self) -> Column:
        starts: Any = pa.array(self.offsets.astype(np.int32))
        lists: Column = pa.ListArray.from_arrays(starts, self.values)
        return lists


def is_list(kind: pa.DataType) -> bool:
    """Return whether an Arrow type is one of the list types."""
    return pt.is_nested(kind) and bool(
        pt.is_list(kind)
        or pt.is_large_list(kind)
        or pt.is_fixed_size_list(kind)
        or pt.is_list_view(kind)
        or pt.is_large_list_view(kind)
    )


def as_lists(column: Column) -> ListColumn:
    """Convert a column to lists. A scalar becomes a list of one value."""
    offsets = np.zeros(len(column) + 1, np.int64)
    simplest: Any = to_simplest_type(column)
    if is_list(simplest.type):
        if pt.is_list(simplest.type) and len(simplest) and not simplest.null_count:
            # The offsets of a sliced column need not start at 0, but flatten() returns only the slice's values.
            starts = simplest.offsets.to_numpy()
            np.subtract(starts, starts[0], out=offsets)
        else:
            lengths: Any = pc.call_function("list_value_length", [simplest])
            np.cumsum(to_int64_filled(lengths), out=offsets[1:])
        return ListColumn(offsets, to_simplest_type(simplest.flatten()))
    np.cumsum(~null_mask(simplest), out=offsets[1:])
    return ListColumn(offsets, simplest.drop_null() if simplest.null_count else simplest)


def empty_text_mask(column: Column) -> Bool:
    """Return a bool[n] mask of the nulls and empty strings in a string column."""
    lengths: Any = pc.call_function("binary_length", [column])
    mask: Bool = ~(lengths.to_numpy(zero_copy_only=False) > 0)  # a null becomes NaN
    return mask


def empty_as_null(column: Column) -> Column:
    """Replace the empty strings in a string column with null."""
    empty = empty_text_mask(column)
    return nullify_where(column, empty) if empty.any() else column


def trim_and_nullify_blanks(column: Column) -> Column:
    """Strip whitespace from the values of a string column, and replace blank values with null."""
    bare: Any = pc.call_function("utf8_trim_whitespace", [column])
    return empty_as_null(bare)


def cast_or_null(column: Column, to: pa.DataType, pattern: str) -> tuple[Column, Bool | None]:
    """Cast a string column, with null for values that fail, and return it with a mask of the failures.

    The mask is bool[n], or None if all values succeed, which takes a single cast. Otherwise, values that do
    not match `pattern` (RE2) fail at once and the rest are bisected, because failed casts are expensive.
    """
    all_cast = _try_cast(column, to)
    if all_cast is not None:
        return all_cast, None

    matches_pattern: Any = pc.call_function(
        "match_substring_regex", [column], pc.MatchSubstringOptions(pattern)
    )
    # A null is not a failure.
    failed: Bool = ~matches_pattern.fill_null(True).to_numpy(zero_copy_only=False)
    rest = nullify_where(column, failed)
    cast = _try_cast(rest, to)
    if cast is None:
        _mark_cast_failures(rest, to, 0, failed)
        cast = nullify_where(column, failed).cast(to)
    return cast, failed


def nullify_where(column: Column, mask: Bool) -> Column:
    """Replace the column's values with null where `mask` is True."""
    chosen: Any = pa.array(mask)
    nothing: Any = pa.scalar(None, column.type)
    kept: Column = pc.if_else(chosen, nothing, column)
    return kept


def _mark_cast_failures(column: Column, to: pa.DataType, start: int, failed: Bool) -> None:
    """Set `failed` for the values that cannot be cast. The column must contain at least one.

    start: The index in `failed` of the column's first value.
    """
    n = len(column)
    if n <= _HALVE_ABOVE:
        for i in range(n):
            failed[start + i] |= _try_cast(column.slice(i, 1), to) is None
        return
    half = n // 2
    for begin, length in ((0, half), (half, n - half)):
        part = column.slice(begin, length)
        if _try_cast(part, to) is None:
            _mark_cast_failures(part, to, start + begin, failed)


def _try_cast(column: Column, to: pa.DataType) -> Column | None:
    try:
        cast: Column = column.cast(to)
    except pa.ArrowInvalid:
        return None
    return cast
