"""Kernels that parse a serialized PredictRequest into cells, each of which holds a value or a list.

The kernels support only a subset of protobuf, and fail without a reason on other input. The caller then falls
back to the regular protobuf decoder, which must agree with the kernels on all input that they accept. A field
tag is number * 8 + wire type, where type 0 is a varint and type 2 is length-delimited
(https://protobuf.dev/programming-guides/encoding). Every tag that the kernels accept takes one byte, so `at + 1` skips it.

A request gives its features in one of two forms:

    row-wise   `context` and each of `candidates` are maps. An entry is a name and a Value, which is a scalar or a list.
    packed     `packed` has a Column for each feature of the context and of the candidates. A Column is a name, one list
               of all its values, and optionally `lengths`, the number of values of each example.

Cell c has the type kinds[c] and the value words[c]. `free` is the first unused cell. A position of -1 reports an error.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, I64, U8, Bool, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, out_of_line, with_signature
from trilith.model.kernels.xxh3 import LONGEST, xxh3_of_text
from trilith.ps.kernels.intrinsics import load, load_bytes, release_gil_if, restore_gil, store

# Indices into a request outline. A byte range takes two words, which are 0 if the field is absent.
SIZE = 0  # the number of candidates
MODEL = 1  # a byte range
REQUEST_ID = 3  # a byte range
HAS_TIME = 5
TIME = 6
IGNORES = 7  # ignore_unknown_features
PACKED = 8  # a byte range
EXPLORE = 10  # a byte range
PLACES = 12
WILL_REPORT = 13
DRY_RUN = 14
OUTLINE = 15  # the outline's length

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

# The wire types, which are the low three bits of a tag.
_VARINT, _FIXED_64, _DELIMITED = range(3)
_WIRE_TYPE_MASK = 7

# The tags of PredictRequest.
_MODEL_TAG = 1 << 3 | _DELIMITED
_REQUEST_ID_TAG = 2 << 3 | _DELIMITED
_TIME_TAG = 3 << 3 | _VARINT
_IGNORES_TAG = 4 << 3 | _VARINT
_CONTEXT_TAG = 5 << 3 | _DELIMITED
_CANDIDATE_TAG = 6 << 3 | _DELIMITED
_PACKED_TAG = 7 << 3 | _DELIMITED
_EXPLORE_TAG = 9 << 3 | _DELIMITED
_PLACES_TAG = 10 << 3 | _VARINT
_WILL_REPORT_TAG = 11 << 3 | _VARINT
_DRY_RUN_TAG = 12 << 3 | _VARINT

# The tags of Value. Its four lists have consecutive numbers, from `strings` to `bools`.
_STRING_TAG = 1 << 3 | _DELIMITED
_INT_TAG = 2 << 3 | _VARINT
_NUMBER_TAG = 3 << 3 | _FIXED_64
_BOOL_TAG = 4 << 3 | _VARINT
_STRINGS_TAG = 5 << 3 | _DELIMITED
_BOOLS_TAG = 8 << 3 | _DELIMITED

# The tags of Column, which has the same four lists.
_COLUMN_STRINGS_TAG = 2 << 3 | _DELIMITED
_COLUMN_BOOLS_TAG = 5 << 3 | _DELIMITED
_LENGTHS_TAG = 6 << 3 | _DELIMITED

_FEATURE_TAG = 1 << 3 | _DELIMITED  # Candidate.features and PackedFeatures.context
_CANDIDATE_COLUMN_TAG = 2 << 3 | _DELIMITED  # PackedFeatures.candidates
_NAME_TAG = 1 << 3 | _DELIMITED  # Column.name and the key of a map entry
_MAP_VALUE_TAG = 2 << 3 | _DELIMITED
_VALUES_TAG = 1 << 3 | _DELIMITED  # the values of a list, and Value.string


@inlined
def _read_varint(body: U8, at: Int, end: Int) -> tuple[np.uint64, Int]:
    """Parse the varint at body[at] and return (value, end). The end is -1 if it is not a valid 64-bit varint."""
    value = _ZERO
    shift = _ZERO
    while at < end:
        byte = np.uint64(load(body, at))
        at += 1
        value |= (byte & _SEVEN_BITS) << shift
        if byte < _MORE:
            # A tenth byte holds only bit 63.
            return value, (np.int64(-1) if shift == _LAST_SHIFT and byte != _ONE else at)
        if shift == _LAST_SHIFT:
            break
        shift += np.uint64(7)
    return value, np.int64(-1)


@inlined
def _read_integer(body: U8, at: Int, end: Int) -> tuple[np.uint64, Int]:
    """Parse a varint like _read_varint(), but take the first eight bytes of a 64-bit hash at once."""
    # The shortcut needs nine bytes, of which the first eight all have their continuation bit.
    if at + 9 > end or ~load_bytes(body, at) & _HIGH_BITS != _ZERO:
        return _read_varint(body, at, end)

    high, after = _read_varint(body, at + 8, min(at + 10, end))
    # Close the gaps between the seven-bit digits: within pairs, then within groups of four and of eight.
    low = load_bytes(body, at) & ~_HIGH_BITS
    upper = low & np.uint64(0x7F007F007F007F00)
    low = low & np.uint64(0x007F007F007F007F) | upper >> _ONE
    upper = low & np.uint64(0x3FFF00003FFF0000)
    low = low & np.uint64(0x00003FFF00003FFF) | upper >> np.uint64(2)
    upper = low & np.uint64(0x0FFFFFFF00000000)
    low = low & np.uint64(0x000000000FFFFFFF) | upper >> np.uint64(4)

    # `low` has 56 bits, so `high` must fit in the remaining eight.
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
        lead = np.int64(body[at])
        if lead < 0x80:
            at += 1
            continue

        # The lead byte gives the number of continuation bytes.
        if lead < 0xC2 or lead > 0xF4:
            return False
        continuations = 1 if lead < 0xE0 else (2 if lead < 0xF0 else 3)
        if at + continuations >= end:
            return False

        # The second byte's range excludes overlong forms (E0, F0), surrogates (ED) and values above U+10FFFF
        # (F4).
        second = np.int64(body[at + 1])
        low = 0xA0 if lead == 0xE0 else (0x90 if lead == 0xF0 else 0x80)
        high = 0x9F if lead == 0xED else (0x8F if lead == 0xF4 else 0xBF)
        if second < low or second > high:
            return False
        for i in range(2, continuations + 1):
            if np.int64(body[at + i]) & 0xC0 != 0x80:
                return False
        at += continuations + 1
    return True


@inlined
def _is_utf8(body: U8, begin: Int, end: Int) -> bool:
    """Return whether body[begin:end] is valid UTF-8, skipping ASCII eight bytes at a time."""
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
    """Return the type of a packed column, or NOTHING on error, and the byte ranges of its values and lengths.

    body[at:end] is the column after its name. The range of the lengths is (0, 0) if the column has none.
    """
    kind = values = values_end = lengths = lengths_end = np.int64(0)
    while at < end:
        tag = np.int64(body[at])
        begin, at = _read_delimited_span(body, at + 1, end)
        if tag == _LENGTHS_TAG and lengths == 0 and begin < at:
            lengths = np.int64(begin)
            lengths_end = np.int64(at)
        elif (
            _COLUMN_STRINGS_TAG <= tag <= _COLUMN_BOOLS_TAG
            and tag & _WIRE_TYPE_MASK == _DELIMITED
            and kind == NOTHING
            and begin >= 0
        ):
            # Fields 2 to 5 become TEXT, INTEGER, NUMBER and BOOLEAN.
            kind = 1 << ((tag >> 3) - 2)
            values = np.int64(begin)
            values_end = np.int64(at)
        else:
            # The field is unknown, repeated or truncated.
            kind = np.int64(NOTHING)
            at = end
    return kind, values, values_end, lengths, lengths_end


@inlined
def _count_examples(body: U8, at: Int, end: Int) -> Int:
    """Return the number of examples in the packed column body[at:end]. read_cells() validates the column."""
    count = np.int64(0)
    _, at = _read_delimited_span(body, at + 1, end)  # name
    if at < 0:
        return count

    # A column has one length for each example, or else one value. Each string is a field of its own, while other values are
    # packed into one field.
    kind, at, end, lengths, lengths_end = _split_column(body, at, end)
    if lengths:
        at = lengths
        end = lengths_end
    elif kind == TEXT:
        while 0 <= at < end:
            _, at = _read_delimited_span(body, at + 1, end)
            count += 1
        return count
    else:
        at, end = _read_delimited_span(body, at + 1, end)
        if kind == NUMBER:
            return (end - at) // 8

    # Count the varints by their last bytes, whose high bit is clear.
    for i in range(at, end):
        count += body[i] < 0x80
    return count


@inlined
def _is_varint_field(tag: Int) -> bool:
    """Return whether a tag is event_ts_us, ignore_unknown_features, places, will_report or dry_run."""
    return bool(
        tag == _TIME_TAG
        or tag == _IGNORES_TAG
        or tag == _PLACES_TAG
        or tag == _WILL_REPORT_TAG
        or tag == _DRY_RUN_TAG
    )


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
            if tag == _TIME_TAG:
                out[HAS_TIME], out[TIME] = 1, np.int64(value)
            elif tag == _PLACES_TAG:
                out[PLACES] = np.int64(value) & 0xFFFFFFFF  # the field is a uint32
            elif tag == _DRY_RUN_TAG:
                out[DRY_RUN] = value != _ZERO
            else:
                out[IGNORES if tag == _IGNORES_TAG else WILL_REPORT] = value != _ZERO
            continue

        begin, after = _read_delimited_span(body, at, end)
        if begin < 0:
            return False
        at = after
        if tag == _MODEL_TAG or tag == _REQUEST_ID_TAG:
            if not _is_utf8(body, begin, after):
                return False
            place = MODEL if tag == _MODEL_TAG else REQUEST_ID
            out[place], out[place + 1] = begin, after
        elif tag == _CONTEXT_TAG:
            has_context = True
        elif tag == _CANDIDATE_TAG:
            out[SIZE] += 1
        elif tag == _PACKED_TAG or tag == _EXPLORE_TAG:
            place = PACKED if tag == _PACKED_TAG else EXPLORE
            if out[place] != 0:  # protobuf would merge the two messages
                return False
            out[place], out[place + 1] = begin, after
        else:
            return False

    # A request has either packed features, or a context and candidates.
    if out[PACKED] == 0:
        return bool(out[SIZE] > 0)
    if has_context or out[SIZE] > 0:
        return False

    # The first column of the packed candidates gives their number.
    at = out[PACKED]
    end = out[PACKED + 1]
    while at < end:
        tag = body[at]
        begin, after = _read_delimited_span(body, at + 1, end)
        if begin < 0:
            return False
        if tag == _CANDIDATE_COLUMN_TAG:
            out[SIZE] = _count_examples(body, begin, after)
            return bool(out[SIZE] > 0)
        at = after
    return False


@inlined
def _find_column(body: U8, begin: Int, end: Int, names: U8, starts: I32, index: I32) -> Int:
    """Return the number of the column named body[begin:end], which must not be empty, or -1."""
    mask = len(index) - 1
    bucket = np.int64(xxh3_of_text(body, int(begin), int(min(end, begin + LONGEST)))) & mask
    while load(index, bucket) >= 0:
        column = np.int64(load(index, bucket))
        name_at = np.int64(load(starts, column))
        equal_bytes = 0
        if load(starts, column + 1) - name_at == end - begin:
            while begin + equal_bytes < end and load(names, name_at + equal_bytes) == load(
                body, begin + equal_bytes
            ):
                equal_bytes += 1
            if begin + equal_bytes == end:
                return column
        bucket = (bucket + 1) & mask
    return np.int64(-1)


@inlined
def _read_values(
    body: U8, at: Int, end: Int, kind: Int, is_repeated: bool, kinds: U8, words: I64, cell: Int
) -> Int:
    """Parse a field, from its tag at body[at], into the cells from `cell`. Return their end, or -1 on error.

    is_repeated: Whether body[at:end] is the content of a list message, instead of the scalar field of a Value.
    """
    # Each string has its own tag. Other values share one tag, which in a list is followed by their size in
    # bytes.
    if kind != TEXT and at < end:
        at += 1
        if is_repeated:
            tag = body[at - 1]
            at, after = _read_delimited_span(body, at, end)
            if tag != _VALUES_TAG or after != end:
                return np.int64(-1)

    while 0 <= at < end:
        if kind == TEXT:
            tag = load(body, at)
            first, at = _read_delimited_span(body, at + 1, end)
            if tag != _VALUES_TAG or not _is_utf8(body, first, at):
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
    """Set a cell to the list of the cells [begin, end), or to its only value. Return False if that fails.

    If `is_list` is false, an empty range gives a cell of the type NOTHING, and several values fail.
    """
    kind = np.int64(kinds[begin]) if begin < end else np.int64(NOTHING)
    kinds[cell] = kind | LIST if is_list else kind
    words[cell] = begin << 32 | end if is_list or begin == end else words[begin]
    return bool(is_list or end - begin <= 1)


@inlined
def _read_column(
    body: U8, at: Int, end: Int, size: Int, takes_lists: bool, kinds: U8, words: I64, free: Int
) -> Int:
    """Parse a packed column into new cells, whose last `size` are its examples. Return their end, or -1."""
    kind, begin, after, lengths_at, lengths_end = _split_column(body, at, end)
    if kind == NOTHING:
        return np.int64(-1)
    is_repeated = True
    values_end = _read_values(body, begin, after, kind, is_repeated, kinds, words, free)
    # Without lengths, each example has one value, so the cells of the values are those of the examples.
    if values_end < 0 or lengths_at == 0:
        return values_end if values_end == free + size else np.int64(-1)

    # Append a cell for each example, which takes the next `length` values. `free` advances through the values.
    for cell in range(values_end, values_end + size):
        length, lengths_at = _read_varint(body, lengths_at, lengths_end)
        if lengths_at < 0 or length > np.uint64(values_end - free):
            return np.int64(-1)
        if not _group_values(kinds, words, cell, free, free + np.int64(length), takes_lists):
            return np.int64(-1)
        free += np.int64(length)
    return values_end + size if lengths_at == lengths_end and free == values_end else np.int64(-1)


@inlined
def _read_entry(
    body: U8, at: Int, end: Int, cell: Int, takes_lists: bool, kinds: U8, words: I64, free: Int
) -> Int:
    """Parse a map entry's value into `cell`, and a list's values into new cells. Return their end, or -1."""
    begin, after = _read_delimited_span(body, at + 1, end)
    # The rest of the entry must be one nonempty Value, and the example must not have this feature already.
    if after != end or begin == end or body[at] != _MAP_VALUE_TAG or kinds[cell] != NOTHING:
        return np.int64(-1)

    # The Value must have exactly one field, which is a list or a scalar.
    tag = np.int64(body[begin])
    is_repeated = bool(_STRINGS_TAG <= tag <= _BOOLS_TAG and tag & _WIRE_TYPE_MASK == _DELIMITED)
    if is_repeated:
        begin, after = _read_delimited_span(body, begin + 1, end)
    if after != end or not (
        is_repeated
        or tag == _STRING_TAG
        or tag == _INT_TAG
        or tag == _NUMBER_TAG
        or tag == _BOOL_TAG
    ):
        return np.int64(-1)

    # The scalar fields 1 to 4, and likewise the list fields 5 to 8, become TEXT, INTEGER, NUMBER and BOOLEAN.
    kind = 1 << (((tag >> 3) - 1) & 3)
    values_end = _read_values(body, begin, end, kind, is_repeated, kinds, words, free)
    if values_end < 0 or not (is_repeated or values_end == free + 1):
        return np.int64(-1)
    if not _group_values(kinds, words, cell, free, values_end, is_repeated and takes_lists):
        return np.int64(-1)
    # Only a list keeps the new cells. A single value has been copied into `cell`.
    return values_end if is_repeated and takes_lists else free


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
    # In a row-wise request, these are the end of the latest candidate's message and, below, its index.
    candidate_end: Int = np.int64(0)
    free: Int = np.int64(1)
    candidate = -1
    context_bytes = 0
    kinds[0] = words[0] = NOTHING

    # Each round reads one field of the request, of a candidate or of `packed`. `free` is the next unused
    # cell.
    while at < end and free > 0:
        tag = body[at]
        in_candidate = at < candidate_end
        is_top_level = not (is_packed or in_candidate)
        if is_top_level and _is_varint_field(tag):
            _, at = _read_varint(body, at + 1, end)
            continue
        begin, at = _read_delimited_span(body, at + 1, candidate_end if in_candidate else end)
        if is_top_level and tag != _CONTEXT_TAG:
            if tag == _CANDIDATE_TAG:
                # Descend into the candidate's fields.
                at, candidate_end = begin, at
                candidate += 1
            continue

        # body[begin:at] is one feature: a map entry or a packed column. Both start with the name.
        first_new = free
        free = np.int64(-1)  # so that each `break` reports an error
        if is_packed and tag == _CANDIDATE_COLUMN_TAG:
            in_candidate = True
        elif not is_top_level and tag != _FEATURE_TAG:
            break
        name_at, value_at = _read_delimited_span(body, begin + 1, at)
        if name_at == value_at or body[begin] != _NAME_TAG:
            break
        column = _find_column(body, name_at, value_at, names, starts, index)
        # Leave names that are unknown or repeated to the regular decoder. A column has been seen if firsts[column] is not 0.
        # It may then occur again only in a row-wise candidate, and only if it first occurred in a candidate.
        if column < 0 or (firsts[column] and (is_packed or not (in_candidate and varies[column]))):
            break

        varies[column] = in_candidate
        size = outline[SIZE] if in_candidate else 1
        if is_packed:
            free = _read_column(
                body, value_at, at, size, takes_lists[column], kinds, words, first_new
            )
            firsts[column] = free - size
        else:
            free = first_new
            if firsts[column] == 0:
                # At a column's first value, reserve empty cells for all its examples.
                firsts[column] = first_new
                free += size
                for i in range(first_new, free):
                    kinds[i] = words[i] = NOTHING
            cell = firsts[column] + candidate * in_candidate  # the context has only one cell
            free = _read_entry(body, value_at, at, cell, takes_lists[column], kinds, words, free)

        # A string counts with its length, and any other cell as 8 bytes.
        if not in_candidate:
            for i in range(first_new, free):
                context_bytes += (words[i] & LOW_HALF) - (words[i] >> 32) if kinds[i] == TEXT else 8
    restore_gil(thread)
    return free, context_bytes
