"""Kernels that parse a serialized PredictRequest into a table with one value per candidate and column.

The kernels support only a subset of protobuf, and fail without a reason on other input. The caller then falls
back to the regular protobuf decoder, which must agree with the kernels on all input that they accept. A field
tag is number * 8 + wire type, where type 0 is a varint and type 2 is length-delimited
(https://protobuf.dev/programming-guides/encoding).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, I64, U8, Int
from trilith.base.jit.decorators import gil_kernel, inlined, out_of_line, with_signature
from trilith.ps.kernels.intrinsics import load_bytes

# Indices into a request outline: the candidate count, the byte ranges of model and request_id, the optional
# time, whether to ignore unknown features, the byte ranges of `packed` and `explore`, if present, `places`,
# `will_report` and `dry_run`.
SIZE, MODEL, REQUEST_ID, HAS_TIME, TIME, IGNORES, PACKED = 0, 1, 3, 5, 6, 7, 8
EXPLORE, PLACES, WILL_REPORT, DRY_RUN, OUTLINE = 10, 12, 13, 14, 15

# Cell types. A cell's word is an int64, the bits of a float64, or begin << 32 | end for a string.
NOTHING, INTEGER, NUMBER, TEXT = 0, 1, 2, 3
# Where a column comes from.
ABSENT, CONTEXT, CANDIDATES = 0, 1, 2

_ZERO = np.uint64(0)
_ONE = np.uint64(1)
_SEVEN_BITS = np.uint64(0x7F)
_MORE = np.uint64(0x80)
_LAST_SHIFT = np.uint64(63)
_HIGH_BITS = np.uint64(0x8080808080808080)


@inlined
def _read_varint(body: U8, at: Int, end: Int) -> tuple[np.uint64, Int]:
    """Parse the varint at body[at] and return (value, end). The end is -1 if it is not a valid 64-bit varint."""
    value, shift = _ZERO, _ZERO
    while at < end:
        byte = np.uint64(body[at])
        at += 1
        value |= (byte & _SEVEN_BITS) << shift
        if byte < _MORE:
            return value, (np.int64(-1) if shift == _LAST_SHIFT and byte != _ONE else at)
        if shift == _LAST_SHIFT:
            break
        shift += np.uint64(7)
    return value, np.int64(-1)


@inlined
def _read_delimited_span(body: U8, at: Int, end: Int) -> tuple[Int, Int]:
    """Return the (begin, end) of the length-delimited field at body[at], or (-1, -1) if it is truncated."""
    length, begin = _read_varint(body, at, end)
    if begin < 0 or length > np.uint64(end - begin):
        return np.int64(-1), np.int64(-1)
    return begin, begin + np.int64(length)


@out_of_line
def _is_utf8_slow(body: U8, at: Int, end: Int) -> bool:
    """Return whether body[at:end] is valid UTF-8 (RFC 3629)."""
    while at < end:
        first = np.int64(body[at])
        if first < 0x80:
            at += 1
            continue
        if first < 0xC2 or first > 0xF4:
            return False
        more = 1 if first < 0xE0 else (2 if first < 0xF0 else 3)
        if at + more >= end:
            return False
        second = np.int64(body[at + 1])
        low = 0xA0 if first == 0xE0 else (0x90 if first == 0xF0 else 0x80)
        high = 0x9F if first == 0xED else (0x8F if first == 0xF4 else 0xBF)
        if second < low or second > high:
            return False
        for i in range(2, more + 1):
            if np.int64(body[at + i]) & 0xC0 != 0x80:
                return False
        at += more + 1
    return True


@inlined
def _is_utf8(body: U8, begin: Int, end: Int) -> bool:
    at = begin
    while at + 8 <= end:
        if load_bytes(body, at) & _HIGH_BITS != _ZERO:
            return bool(_is_utf8_slow(body, at, end))
        at += 8
    while at < end:
        if body[at] >= 0x80:
            return bool(_is_utf8_slow(body, at, end))
        at += 1
    return True


@inlined
def _count_values(body: U8, at: Int, end: Int) -> Int:
    """Return the number of values in the packed column body[at:end], or -1 if it is malformed."""
    while at < end:
        tag = body[at]
        begin, after = _read_delimited_span(body, at + 1, end)
        if begin < 0:
            return np.int64(-1)
        if tag == 0x0A:  # name
            at = after
            continue
        count = np.int64(0)
        if tag == 0x12:  # strings
            while begin < after:
                _, begin = _read_delimited_span(body, begin + 1, after)
                if begin < 0:
                    return np.int64(-1)
                count += 1
            return count
        if begin == after:
            return count
        if tag != 0x1A and tag != 0x22:
            return np.int64(-1)
        begin, after = _read_delimited_span(body, begin + 1, after)
        if begin < 0:
            return np.int64(-1)
        if tag == 0x22:  # numbers
            return (after - begin) // 8
        for i in range(begin, after):  # ints
            count += body[i] < 0x80
        return count
    return np.int64(-1)


@with_signature(read_only="body")
@gil_kernel
def read_outline(body: U8, out: I64) -> bool:
    """Parse a request's top-level fields into `out` (int64[OUTLINE]). Return False on unexpected input."""
    for i in range(OUTLINE):
        out[i] = 0
    at: Int = np.int64(0)
    end: Int = np.int64(len(body))
    has_context = False
    while at < end:
        tag = body[at]
        at += 1
        # event_ts_us, ignore_unknown_features, places, will_report, dry_run
        if tag == 0x18 or tag == 0x20 or tag == 0x50 or tag == 0x58 or tag == 0x60:
            value, at = _read_varint(body, at, end)
            if at < 0:
                return False
            if tag == 0x18:
                out[HAS_TIME], out[TIME] = 1, np.int64(value)
            elif tag == 0x50:
                out[PLACES] = np.int64(value) & 0xFFFFFFFF
            elif tag == 0x60:
                out[DRY_RUN] = value != _ZERO
            else:
                out[IGNORES if tag == 0x20 else WILL_REPORT] = value != _ZERO
            continue
        begin, after = _read_delimited_span(body, at, end)
        if begin < 0:
            return False
        at = after
        if tag == 0x0A or tag == 0x12:  # model, request_id
            if not _is_utf8(body, begin, after):
                return False
            place = MODEL if tag == 0x0A else REQUEST_ID
            out[place], out[place + 1] = begin, after
        elif tag == 0x2A:  # an entry of context
            has_context = True
        elif tag == 0x32:  # a candidate
            out[SIZE] += 1
        elif tag == 0x3A or tag == 0x4A:  # packed, explore
            place = PACKED if tag == 0x3A else EXPLORE
            if out[place] != 0:
                return False
            out[place], out[place + 1] = begin, after
        else:
            return False
    if out[PACKED] == 0:
        return bool(out[SIZE] > 0)
    if has_context or out[SIZE] > 0:
        return False
    at, end = out[PACKED], out[PACKED + 1]
    while at < end:
        tag = body[at]
        begin, after = _read_delimited_span(body, at + 1, end)
        if begin < 0:
            return False
        if tag == 0x12:
            out[SIZE] = _count_values(body, begin, after)
            return bool(out[SIZE] > 0)
        at = after
    return False


@inlined
def _find_column(body: U8, begin: Int, end: Int, names: U8, starts: I32, guess: Int) -> Int:
    """Return the index of the column named body[begin:end], or -1. The search starts at `guess`."""
    columns = len(starts) - 1
    for step in range(columns):
        column = guess + step
        if column >= columns:
            column -= columns
        first = np.int64(starts[column])
        if np.int64(starts[column + 1]) - first != end - begin:
            continue
        same = True
        for i in range(end - begin):
            if names[first + i] != body[begin + i]:
                same = False
                break
        if same:
            return np.int64(column)
    return np.int64(-1)


@inlined
def _read_column(body: U8, at: Int, end: Int, size: Int, kinds: U8, words: I64, cell: Int) -> bool:
    """Parse the `size` values of a packed column into kinds[cell:] and words[cell:]. Return False on error."""
    if at >= end:
        return False
    tag = body[at]
    begin, after = _read_delimited_span(body, at + 1, end)
    if begin < 0 or after != end:
        return False
    if tag == 0x12:  # strings
        for i in range(size):
            if begin >= after or body[begin] != 0x0A:
                return False
            first, begin = _read_delimited_span(body, begin + 1, after)
            if first < 0 or not _is_utf8(body, first, begin):
                return False
            kinds[cell + i] = TEXT
            words[cell + i] = first << 32 | begin
        return begin == after
    if (tag != 0x1A and tag != 0x22) or begin >= after or body[begin] != 0x0A:
        return False
    begin, last = _read_delimited_span(body, begin + 1, after)
    if begin < 0 or last != after:
        return False
    if tag == 0x22:  # numbers
        if after - begin != 8 * size:
            return False
        for i in range(size):
            kinds[cell + i] = NUMBER
            words[cell + i] = np.int64(load_bytes(body, begin + 8 * i))
        return True
    for i in range(size):  # ints
        value, begin = _read_varint(body, begin, after)
        if begin < 0:
            return False
        kinds[cell + i] = INTEGER
        words[cell + i] = np.int64(value)
    return begin == after


@inlined
def _read_entry(
    body: U8, at: Int, end: Int, names: U8, starts: I32, guess: Int
) -> tuple[Int, Int, Int]:
    """Parse one feature of a protobuf map into (column, value type, value bits). The column is -1 on error."""
    rejected = np.int64(-1), np.int64(0), np.int64(0)
    if at >= end or body[at] != 0x0A:
        return rejected
    begin, at = _read_delimited_span(body, at + 1, end)
    if begin < 0 or at >= end or body[at] != 0x12:
        return rejected
    column = _find_column(body, begin, at, names, starts, guess)
    begin, after = _read_delimited_span(body, at + 1, end)
    if column < 0 or begin < 0 or after != end or begin >= after:
        return rejected
    tag = body[begin]
    if tag == 0x0A:  # string
        first, last = _read_delimited_span(body, begin + 1, after)
        if first < 0 or last != after or not _is_utf8(body, first, last):
            return rejected
        return column, np.int64(TEXT), first << 32 | last
    if tag == 0x10:  # int
        value, last = _read_varint(body, begin + 1, after)
        if last != after:
            return rejected
        return column, np.int64(INTEGER), np.int64(value)
    if tag == 0x19 and after - begin == 9:  # number
        return column, np.int64(NUMBER), np.int64(load_bytes(body, begin + 1))
    return rejected


@out_of_line
def read_cells(
    body: U8, outline: I64, names: U8, starts: I32, kinds: U8, words: I64, origins: U8
) -> bool:
    """Parse all features of a request after read_outline(). Return False on unexpected input.

    Column c has the UTF-8 name names[starts[c]:starts[c + 1]]. kinds (uint8[columns * size]) and origins
    (uint8[columns]) must be zeroed. words (int64[columns * size]) is set for non-empty cells. A context
    column uses only its first cell.
    """
    size = outline[SIZE]
    guess: Int = np.int64(0)
    at: Int = np.int64(0)
    end: Int = np.int64(len(body))
    if outline[PACKED] != 0:
        at, end = outline[PACKED], outline[PACKED + 1]
        while at < end:
            tag = body[at]
            begin, after = _read_delimited_span(body, at + 1, end)
            at = after
            if begin < 0 or begin >= after or body[begin] != 0x0A or (tag != 0x0A and tag != 0x12):
                return False
            first, begin = _read_delimited_span(body, begin + 1, after)
            if first < 0:
                return False
            column = _find_column(body, first, begin, names, starts, guess)
            if column < 0 or origins[column] != ABSENT:
                return False
            guess = column + 1
            origins[column] = CONTEXT if tag == 0x0A else CANDIDATES
            count = np.int64(1) if tag == 0x0A else size
            if not _read_column(body, begin, after, count, kinds, words, column * size):
                return False
        return True
    candidate = np.int64(0)
    while at < end:
        tag = body[at]
        if tag == 0x18 or tag == 0x20 or tag == 0x50 or tag == 0x58:
            _, at = _read_varint(body, at + 1, end)
            continue
        begin, after = _read_delimited_span(body, at + 1, end)
        at = after
        if tag == 0x2A:
            column, kind, word = _read_entry(body, begin, after, names, starts, guess)
            if column < 0 or origins[column] != ABSENT:
                return False
            guess = column + 1
            origins[column] = CONTEXT
            kinds[column * size], words[column * size] = kind, word
        elif tag == 0x32:
            while begin < after:
                if body[begin] != 0x0A:
                    return False
                first, begin = _read_delimited_span(body, begin + 1, after)
                if first < 0:
                    return False
                column, kind, word = _read_entry(body, first, begin, names, starts, guess)
                # Leave names that are repeated, or also appear in the context, to the regular decoder.
                if column < 0 or origins[column] == CONTEXT:
                    return False
                cell = column * size + candidate
                if kinds[cell] != NOTHING:
                    return False
                guess = column + 1
                origins[column] = CANDIDATES
                kinds[cell], words[cell] = kind, word
            candidate += 1
    return True
