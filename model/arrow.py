"""From Arrow columns to NumPy arrays, with exact types.

Arrow's annotations are partial: results pass through Any here and nowhere else.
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

# A part of a column of at most this size is searched value by value, not halved again.
_HALVE_ABOVE = 8


def nulls(column: Column) -> Bool:
    """bool[n], True for nulls."""
    if not column.null_count:
        return np.zeros(len(column), np.bool_)
    mask: Bool = column.is_null().to_numpy(zero_copy_only=False)
    return mask


def filled_words(column: Column) -> I64:
    """An integer column as int64[n], 0 for null; uint64 keeps its bits. Read-only, as of text_buffers()."""
    whole: Any = column.fill_null(0) if column.null_count else column
    unsigned = pt.is_unsigned_integer(column.type)
    values: I64 = whole.to_numpy().astype(np.uint64 if unsigned else np.int64, copy=False)
    words = np.ascontiguousarray(values).view(np.int64)
    words.flags.writeable = False
    return words


def filled_floats(column: Column) -> F64:
    """A column of numbers as float64[n], NaN for null; read-only, it may be the column's memory."""
    whole: Any = column
    if pt.is_integer(column.type) and not column.null_count:
        numbers: F64 = whole.to_numpy().astype(np.float64)
        return numbers
    wide: Any = column if pt.is_float64(column.type) else column.cast(pa.float64(), safe=False)
    values: F64 = wide.to_numpy(zero_copy_only=not column.null_count)
    return values


def text_buffers(column: Column) -> tuple[I32, U8]:
    """Views of a non-empty string column: its starts, int32[n + 1], and its bytes. They cannot be written to.

    Whether Arrow's own buffers can depends on who made them, and kernels are compiled for each kind of array.
    """
    buffers: list[Any] = column.buffers()
    starts = np.frombuffer(buffers[1], np.int32)[column.offset : column.offset + len(column) + 1]
    text = np.frombuffer(buffers[2] or b"", np.uint8)
    starts.flags.writeable = text.flags.writeable = False
    return starts, text


def take(column: Column, rows: I64) -> Column:
    """The rows of a column, int64[k]; null for -1."""
    absent = rows < 0
    index: Any = pa.array(rows, mask=absent) if absent.any() else pa.array(rows)
    taken: Column = column.take(index)
    return taken


def dictionary(column: Column) -> tuple[Column, I64]:
    """The distinct values, and each row's index among them: int64[n], -1 for null."""
    encoded: Any = column if isinstance(column, pa.DictionaryArray) else column.dictionary_encode()
    codes: Any = encoded.indices
    if codes.null_count:
        codes = codes.cast(pa.int64()).fill_null(-1)
    numbers: I64 = codes.to_numpy().astype(np.int64, copy=False)
    return encoded.dictionary, numbers


def plain(column: Column) -> Column:
    """The column in the plainest type of its kind: any text as string, any bytes as binary.

    Dictionaries and run-end encodings are decoded; a UUID is its 36 characters; other extension types
    are what they are stored as.
    """
    kind = column.type
    if pt.is_string(kind) or pt.is_integer(kind) or pt.is_floating(kind):
        return column
    whole: Any = column
    if pt.is_dictionary(kind):
        return plain(whole.cast(kind.value_type))
    if pt.is_run_end_encoded(kind):
        return plain(pc.call_function("run_end_decode", [column]))
    if isinstance(kind, pa.UuidType):
        texts = [
            None if value is None else str(uuid.UUID(bytes=value)) for value in _storage(whole)
        ]
        return pa.array(texts, pa.string())
    if isinstance(kind, pa.BaseExtensionType):
        return plain(whole.storage)
    if pt.is_large_string(kind) or pt.is_string_view(kind):
        text: Column = column.cast(pa.string())
        return text
    if pt.is_large_binary(kind) or pt.is_binary_view(kind) or pt.is_fixed_size_binary(kind):
        data: Column = column.cast(pa.binary())
        return data
    return column


def _storage(column: Any) -> list[Any]:
    values: list[Any] = column.storage.to_pylist()
    return values


@dataclass(frozen=True, slots=True)
class Lists:
    """A column of n lists: list i holds values[offsets[i]:offsets[i + 1]]; offsets: int64[n + 1].

    Null is an empty list.
    """

    offsets: I64
    values: Column

    @property
    def column(self) -> Column:
        """The lists as one Arrow column."""
        starts: Any = pa.array(self.offsets.astype(np.int32))
        lists: Column = pa.ListArray.from_arrays(starts, self.values)
        return lists


def is_list(kind: pa.DataType) -> bool:
    """Whether a column of this type holds lists, of any Arrow type for them."""
    return pt.is_nested(kind) and bool(
        pt.is_list(kind)
        or pt.is_large_list(kind)
        or pt.is_fixed_size_list(kind)
        or pt.is_list_view(kind)
        or pt.is_large_list_view(kind)
    )


def lists_of(column: Column) -> Lists:
    """A column as lists; a scalar is a list of one."""
    offsets = np.zeros(len(column) + 1, np.int64)
    whole: Any = plain(column)
    if is_list(whole.type):
        lengths: Any = pc.call_function("list_value_length", [whole])
        np.cumsum(lengths.fill_null(0).to_numpy(), out=offsets[1:])
        return Lists(offsets, plain(whole.flatten()))
    np.cumsum(~nulls(whole), out=offsets[1:])
    return Lists(offsets, whole.drop_null() if whole.null_count else whole)


def empty_text(column: Column) -> Bool:
    """bool[n], True for nulls and empty strings of a string column."""
    zero: Any = pa.scalar(0, pa.int32())
    lengths: Any = pc.call_function("binary_length", [column])
    empty: Any = pc.equal(lengths.fill_null(0), zero)
    mask: Bool = empty.to_numpy(zero_copy_only=False)
    return mask


def empty_as_null(column: Column) -> Column:
    """A string column with empty strings as null."""
    empty = empty_text(column)
    return without(column, empty) if empty.any() else column


def trimmed(column: Column) -> Column:
    """A string column without whitespace around its values; blank values become null."""
    bare: Any = pc.call_function("utf8_trim_whitespace", [column])
    return empty_as_null(bare)


def castable(column: Column, to: pa.DataType, pattern: str) -> tuple[Column, Bool | None]:
    """The column cast, with null for text that cannot be cast, and a mask of that text.

    The mask is bool[n], or None if all text could be cast, which takes one cast. Otherwise text
    that does not match pattern (RE2) has failed, and the rest is halved until its failures are
    found. Values are not cast one by one because a failed cast is expensive in Arrow.
    """
    whole = _cast(column, to)
    if whole is not None:
        return whole, None
    like: Any = pc.call_function(
        "match_substring_regex", [column], pc.MatchSubstringOptions(pattern)
    )
    failed: Bool = ~like.fill_null(True).to_numpy(zero_copy_only=False)
    rest = without(column, failed)
    cast = _cast(rest, to)
    if cast is None:
        _mark_failures(rest, to, 0, failed)
        cast = without(column, failed).cast(to)
    return cast, failed


def without(column: Column, mask: Bool) -> Column:
    """The column with null where mask is True."""
    chosen: Any = pa.array(mask)
    nothing: Any = pa.scalar(None, column.type)
    kept: Column = pc.if_else(chosen, nothing, column)
    return kept


def _mark_failures(column: Column, to: pa.DataType, start: int, failed: Bool) -> None:
    """Mark in failed the values of column, at least one, that cannot be cast."""
    n = len(column)
    if n <= _HALVE_ABOVE:
        for i in range(n):
            failed[start + i] |= _cast(column.slice(i, 1), to) is None
        return
    half = n // 2
    for begin, length in ((0, half), (half, n - half)):
        part = column.slice(begin, length)
        if _cast(part, to) is None:
            _mark_failures(part, to, start + begin, failed)


def _cast(column: Column, to: pa.DataType) -> Column | None:
    try:
        cast: Column = column.cast(to)
    except pa.ArrowInvalid:
        return None
    return cast
