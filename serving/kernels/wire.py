"""Kernels that parse a serialized PredictRequest into cells, each of which holds a value or a list.

The kernels support only a subset of protobuf, and fail without a reason on other input. The caller then falls
back to the regular protobuf decoder, which must agree with the kernels on all input that they accept. A field
tag is number * 8 + wire type, where type 0 is a varint and type 2 is length-delimited
(https://protobuf.dev/programming-guides/encoding).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, I64, U8, Bool, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, out_of_line, with_signature
from trilith.model.kernels.xxh3 import LONGEST, xxh3_of_text
from trilith.ps.kernels.intrinsics import load, load_bytes, release_gil_if, restore_gil, store

# Indices into a request outline: the candidate count, the byte ranges of model and request_id, the optional
# time, whether to ignore unknown features, the byte ranges of `packed` and `explore`, if present, `places`,
# `will_report` and `dry_run`.
SIZE, MODEL, REQUEST_ID, HAS_TIME, TIME, IGNORES, PACKED = 0, 1, 3, 5, 6, 7, 8
EXPLORE, PLACES, WILL_REPORT, DRY_RUN, OUTLINE = 10, 12, 13, 14, 15

# Cell types, as bit flags. A cell's word is an int64, the bits of a float64, or begin << 32 | end, which is a
# range of bytes for a string and of cells for a list. A list's type includes that of its values, if it has any.
NOTHING, TEXT, INTEGER, NUMBER, BOOLEAN, LIST = 0, 1, 2, 4, 8, 16
LOW_HALF = 0xFFFFFFFF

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
        byte = np.uint64(load(body, at))
        at += 1
        value |= (byte & _SEVEN_BITS) << shift
        if byte < _MORE:
            return value, (np.int64(-1) if shift == _LAST_SHIFT and byte != _ONE else at)
        if shift == _LAST_SHIFT:
            break
        shift += np.uint64(7)
    return value, np.int64(-1)


@inlined
def _read_integer(body: U8, at: Int, end: Int) -> tuple[np.uint64, Int]:
    """Parse a varint like _read_varint(), but take the first eight bytes of a 64-bit hash at once."""
    if at + 9 > end or ~load_bytes(body, at) & _HIGH_BITS != _ZERO:
        return _read_varint(body, at, end)
    high, after = _read_varint(body, at + 8, min(at + 10, end))
    # Close the gaps between the seven-bit digits: within pairs, then within groups of four and of eight.
    low = load_bytes(body, at) & ~_HIGH_BITS
    low = low & np.uint64(0x007F007F007F007F) | (low & np.uint64(0x7F007F007F007F00)) >> _ONE
    low = low & np.uint64(0x00003FFF00003FFF) | (low & np.uint64(0x3FFF00003FFF0000)) >> np.uint64(
        2
    )
    low = low & np.uint64(0x000000000FFFFFFF) | (low & np.uint64(0x0FFFFFFF00000000)) >> np.uint64(
        4
    )
    return low | high << np.uint64(56), (after if high <= np.uint64(0xFF) else np.int64(-1))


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
def _split_column(body: U8, at: Int, end: Int) -> tuple[Int, Int, Int, Int, Int]:
    """Return the type of a packed column, or NOTHING on error, and the byte ranges of its values and lengths."""
    kind = values = values_end = lengths = lengths_end = np.int64(0)
    while at < end:
        tag = np.int64(body[at])
        begin, at = _read_delimited_span(body, at + 1, end)
        if tag == 0x32 and lengths == 0 and begin < at:
            lengths, lengths_end = np.int64(begin), np.int64(at)
        elif 0x12 <= tag <= 0x2A and tag & 7 == 2 and kind == NOTHING and begin >= 0:
            kind, values, values_end = 1 << (tag >> 3) - 2, np.int64(begin), np.int64(at)
        else:
            kind, at = np.int64(NOTHING), end
    return kind, values, values_end, lengths, lengths_end


@inlined
def _count_examples(body: U8, at: Int, end: Int) -> Int:
    """Return the number of examples in the packed column body[at:end]. read_cells() validates the column."""
    count = np.int64(0)
    _, at = _read_delimited_span(body, at + 1, end)  # name
    if at < 0:
        return count
    kind, at, end, lengths, lengths_end = _split_column(body, at, end)
    if lengths:
        at, end = lengths, lengths_end
    elif kind == TEXT:
        while 0 <= at < end:
            _, at = _read_delimited_span(body, at + 1, end)
            count += 1
        return count
    else:
        at, end = _read_delimited_span(body, at + 1, end)
        if kind == NUMBER:
            return (end - at) // 8
    for i in range(at, end):
        count += body[i] < 0x80
    return count


@inlined
def _is_varint_field(tag: Int) -> bool:
    """Return whether a tag is event_ts_us, ignore_unknown_features, places, will_report or dry_run."""
    return bool(tag == 0x18 or tag == 0x20 or tag == 0x50 or tag == 0x58 or tag == 0x60)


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
        if _is_varint_field(tag):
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
            out[SIZE] = _count_examples(body, begin, after)
            return bool(out[SIZE] > 0)
        at = after
    return False


@inlined
def _find_column(body: U8, begin: Int, end: Int, names: U8, starts: I32, index: I32) -> Int:
    """Return the number of the column named body[begin:end], which must not be empty, or -1."""
    mask = len(index) - 1
    at = np.int64(xxh3_of_text(body, int(begin), int(min(end, begin + LONGEST)))) & mask
    while load(index, at) >= 0:
        column = np.int64(load(index, at))
        first, same = np.int64(load(starts, column)), 0
        if load(starts, column + 1) - first == end - begin:
            while begin + same < end and load(names, first + same) == load(body, begin + same):
                same += 1
            if begin + same == end:
                return column
        at = (at + 1) & mask
    return np.int64(-1)


@inlined
def _read_values(
    body: U8, at: Int, end: Int, kind: Int, is_repeated: bool, kinds: U8, words: I64, cell: Int
) -> Int:
    """Parse a field, from its tag at body[at], into the cells from `cell`. Return their end, or -1 on error."""
    if kind != TEXT and at < end:
        at += 1
        if is_repeated:
            tag = body[at - 1]
            at, after = _read_delimited_span(body, at, end)
            if tag != 0x0A or after != end:
                return np.int64(-1)
    while 0 <= at < end:
        if kind == TEXT:
            tag = load(body, at)
            first, at = _read_delimited_span(body, at + 1, end)
            if tag != 0x0A or not _is_utf8(body, first, at):
                return np.int64(-1)
            word = first << 32 | at
        elif kind == NUMBER:
            if at + 8 > end:
                return np.int64(-1)
            word = np.int64(load_bytes(body, at))
            at += 8
        else:
            value, at = _read_integer(body, at, end)
            word = np.int64(value != _ZERO) if kind == BOOLEAN else np.int64(value)
        store(kinds, cell, np.uint8(kind))
        store(words, cell, word)
        cell += 1
    return cell if at == end else np.int64(-1)


@inlined
def _group_values(kinds: U8, words: I64, cell: Int, begin: Int, end: Int, is_list: bool) -> bool:
    """Set a cell to the list of the cells [begin, end), or to its only value. Return False if that fails."""
    kind = np.int64(kinds[begin]) if begin < end else np.int64(NOTHING)
    kinds[cell] = kind | LIST if is_list else kind
    words[cell] = begin << 32 | end if is_list or begin == end else words[begin]
    return bool(is_list or end - begin <= 1)


@inlined
def _read_column(
    body: U8, at: Int, end: Int, size: Int, takes_lists: bool, kinds: U8, words: I64, free: Int
) -> Int:
    """Parse a packed column into new cells, whose last `size` are its examples. Return their end, or -1."""
    kind, begin, after, at, end = _split_column(body, at, end)
    if kind == NOTHING:
        return np.int64(-1)
    last = _read_values(body, begin, after, kind, True, kinds, words, free)
    if last < 0 or at == 0:
        return last if last == free + size else np.int64(-1)
    for cell in range(last, last + size):
        length, at = _read_varint(body, at, end)
        if at < 0 or length > np.uint64(last - free):
            return np.int64(-1)
        if not _group_values(kinds, words, cell, free, free + np.int64(length), takes_lists):
            return np.int64(-1)
        free += np.int64(length)
    return last + size if at == end and free == last else np.int64(-1)


@inlined
def _read_entry(
    body: U8, at: Int, end: Int, cell: Int, takes_lists: bool, kinds: U8, words: I64, free: Int
) -> Int:
    """Parse a map entry's value into `cell`, and a list's values into new cells. Return their end, or -1."""
    begin, after = _read_delimited_span(body, at + 1, end)
    if after != end or begin == end or body[at] != 0x12 or kinds[cell] != NOTHING:
        return np.int64(-1)
    tag = np.int64(body[begin])
    is_repeated = bool(0x2A <= tag <= 0x42 and tag & 7 == 2)
    if is_repeated:
        begin, after = _read_delimited_span(body, begin + 1, end)
    if after != end or not (
        is_repeated or tag == 0x0A or tag == 0x10 or tag == 0x19 or tag == 0x20
    ):
        return np.int64(-1)
    kind = 1 << ((tag >> 3) - 1 & 3)  # the types are in the order of Value's fields
    last = _read_values(body, begin, end, kind, is_repeated, kinds, words, free)
    if last < 0 or not (is_repeated or last == free + 1):
        return np.int64(-1)
    if not _group_values(kinds, words, cell, free, last, is_repeated and takes_lists):
        return np.int64(-1)
    return last if is_repeated and takes_lists else free


@with_signature(read_only="body")
@gil_kernel
def read_cells(
    body: U8,
    outline: I64,
    names: U8,
    starts: I32,
    index: I32,
    takes_lists: Bool,
    kinds: U8,
    words: I64,
    firsts: I64,
    varies: Bool,
) -> tuple[Int, Int]:
    """Parse a request's features after read_outline(). Return the cell count, or -1, and the context's bytes.

    Column c has the UTF-8 name names[starts[c]:starts[c + 1]]. Its cell for candidate i is firsts[c] + i *
    varies[c]. Both arrays must be zeroed, and cell 0 stays empty for the absent columns.
    index: A hash table of the columns by the xxh3 of their names, with linear probing. -1 is empty.
    takes_lists: Whether each column may have lists. In other columns, a list stands for its only value, if any.
    kinds, words: The cells, with a capacity of columns * size + len(body).
    """
    thread = release_gil_if(len(body) > 8 * BRIEF)
    is_packed = outline[PACKED] != 0
    at: Int = outline[PACKED]
    end: Int = outline[PACKED + 1] if is_packed else np.int64(len(body))
    candidate_end: Int = np.int64(0)
    free: Int = np.int64(1)
    candidate, context_bytes = -1, 0
    kinds[0] = words[0] = NOTHING
    while at < end and free > 0:
        tag, is_own = body[at], at < candidate_end
        is_top_level = not (is_packed or is_own)
        if is_top_level and _is_varint_field(tag):
            _, at = _read_varint(body, at + 1, end)
            continue
        begin, at = _read_delimited_span(body, at + 1, candidate_end if is_own else end)
        if is_top_level and tag != 0x2A:  # no entry of the context
            if tag == 0x32:
                at, candidate_end = begin, at
                candidate += 1
            continue
        before, free = free, np.int64(-1)  # so that each `break` reports an error
        if is_packed and tag == 0x12:
            is_own = True
        elif not is_top_level and tag != 0x0A:
            break
        name, value = _read_delimited_span(body, begin + 1, at)
        if name == value or body[begin] != 0x0A:
            break
        column = _find_column(body, name, value, names, starts, index)
        # Leave names that are unknown or repeated to the regular decoder.
        if column < 0 or (firsts[column] and (is_packed or not (is_own and varies[column]))):
            break
        varies[column] = is_own
        size = outline[SIZE] if is_own else 1
        if is_packed:
            free = _read_column(body, value, at, size, takes_lists[column], kinds, words, before)
            firsts[column] = free - size
        else:
            free = before
            if firsts[column] == 0:
                firsts[column] = before
                free += size
                for i in range(before, free):
                    kinds[i] = words[i] = NOTHING
            cell = firsts[column] + candidate * is_own
            free = _read_entry(body, value, at, cell, takes_lists[column], kinds, words, free)
        if not is_own:
            for i in range(before, free):
                context_bytes += (words[i] & LOW_HALF) - (words[i] >> 32) if kinds[i] == TEXT else 8
    restore_gil(thread)
    return free, context_bytes
