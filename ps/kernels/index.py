"""The index from feature IDs to rows: a cuckoo hash table whose buckets are cache lines, called lines here.

A line is 64 bytes: hash tags uint16[10] (0 means empty), row numbers uint32[10] and 4 unused bytes. Each key
    is stored in one of two lines. The index grows by linear hashing (Litwin 1980), which splits one line at a
    time. Growth therefore has a small constant cost per insert, moves no rows and never stalls. Keys are
    stored only in the rows.

Crafted keys can share both lines at any index size. Keys that growth cannot separate go to the stash, a
linearly searched list of row numbers after the lines. The stash is empty unless the input is adversarial.

counters: int64[COUNTERS], see the constants. keys: A uint64 view of the rows, `key_stride` apart.
tags, rows: The uint16 and uint32 views of the lines. mixed: A key's hash, mix64(fid).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined, out_of_line
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load, lowest_bit, match_tags, prefetch_line, store
from trilith.ps.kernels.layout import HasRows

PLACES = 10  # tags and rows that fit one 64-byte line
TAGS_PER_LINE = 32  # line stride in uint16
ROWS_PER_LINE = 16  # line stride in uint32
ROWS_AT = 5  # offset of the first row number, in uint32
ANY_PLACE = (1 << PLACES) - 1

N_LINES = 0  # counters[N_LINES]: lines in use
LOW_MASK = 1  # 2^L - 1, where 2^L <= lines < 2^(L + 1)
LIVE = 2  # rows that hold a key
NEXT_ROW = 3  # rows ever used; also the next row to take if none is free
FREE_HEAD = 4  # head of the linked list of freed rows, or -1
KICKS = 5  # total entries displaced by inserts
HELD_TAG = 6  # a displaced entry that has no position yet
HELD_ROW = 7
HAND = 8  # the next row that the expiry sweep checks
REMOVED = 9  # fids in the list of removals
ADMITTED = 10  # rows created by pushes
REJECTED = 11  # occurrences rejected by admission
EXPIRED = 12
EVICTED = 13
STASHED = 14  # rows in the stash
STASH_AT = 15  # offset of the stash in `rows`
CLOCK_S = 16  # the largest event time this table has seen
PENDING = 17  # rows of the last snapshot that have not been copied out yet
CUT_AT = 18  # the next word of the snapshot's bitmap to copy
COUNTERS = 19

_EMPTY = np.uint16(0)
_LOW_32 = np.uint64(0xFFFFFFFF)
_SHIFT_32 = np.uint64(32)
_SECOND = np.uint64(0x9E3779B97F4A7C15)
_TAG_MASK = np.uint64(0xFFFF)
# The load at which the index grows, in 1/256 entries per line: about 86 % of the 10 positions.
_SPLIT_LOAD_256 = 2202
# grow_index() grows an index to this many entries per line, but not beyond 64 MiB.
_SPARSE_LOAD = 4
_SPARSE_LINES = 1 << 20
_MAX_KICKS = 512
# The prefetch distance for the keys of a full line. Usually one of the first few can move.
_KEYS_AHEAD = 2
# The prefetch distance for the keys of the lines to split.
_SPLITS_AHEAD = 3
FIRST_LINES = 16
# The extra lines that failed inserts may add beyond what the load requires.
_FORCED_LINES = 64


def _max_index_lines(n_rows: Int) -> Int:
    """Return the most lines for `n_rows` rows: those that the load requires, and a margin for failed inserts."""
    return FIRST_LINES + n_rows * 256 // _SPLIT_LOAD_256 + n_rows // 100 + _FORCED_LINES


_line_limit = inlined(_max_index_lines)


def index_bytes(capacity_rows: int) -> tuple[int, int]:
    """Return the size in bytes of a hash index for `capacity_rows` rows, and its overflow list's offset."""
    stash_at = int(_max_index_lines(capacity_rows)) * ROWS_PER_LINE
    return (stash_at + capacity_rows) * 4, stash_at


def index_size_for_rows(rows: int) -> tuple[int, int]:
    """Return the bucket count and hash mask of a hash index that holds `rows` rows without growing."""
    lines = max(FIRST_LINES, -(-rows * 256 // _SPLIT_LOAD_256))
    return lines, (1 << (lines.bit_length() - 1)) - 1


@inlined
def hash_tag(mixed: np.uint64) -> np.uint16:
    """Return the nonzero 16-bit fingerprint of a key's hash, which filters the entries of an index bucket."""
    tag = (mixed >> _SHIFT_32) & _TAG_MASK
    return np.uint16(max(tag, np.uint64(1)))


@inlined
def first_line_hash(mixed: np.uint64) -> Int:
    """Return the hash bits that select the first of a key's two possible index buckets."""
    return np.int64(mixed & _LOW_32)


@inlined
def second_line_hash(mixed: np.uint64) -> Int:
    """Return the hash bits that select a key's second index bucket, which is used if the first is full."""
    return np.int64((mixed * _SECOND) >> _SHIFT_32)


@inlined
def home_line(bits: Int, low: Int, lines: Int) -> Int:
    """Map hash bits to one of `lines` index buckets by linear hashing. `low` is counters[LOW_MASK].

    With 5 lines, `low` is 3. The last three bits select a line, but 5, 6 and 7 do not exist yet, and map to 1, 2 and 3.
    """
    line = bits & (2 * low + 1)
    return line if line < lines else bits & low


@inlined
def first_line(mixed: np.uint64, t: HasRows) -> Int:
    """Return the first of the two index buckets that can hold the key with the hash `mixed`."""
    return home_line(first_line_hash(mixed), load(t.counters, LOW_MASK), load(t.counters, N_LINES))


@inlined
def second_line(mixed: np.uint64, t: HasRows) -> Int:
    """Return the second of the two index buckets that can hold the key with the hash `mixed`."""
    return home_line(second_line_hash(mixed), load(t.counters, LOW_MASK), load(t.counters, N_LINES))


@inlined
def prefetch_lines(t: HasRows, mixed: np.uint64) -> None:
    """Prefetch both index buckets that can hold the key with the hash `mixed`."""
    prefetch_line(t.tags, first_line(mixed, t) * TAGS_PER_LINE)
    prefetch_line(t.tags, second_line(mixed, t) * TAGS_PER_LINE)


@inlined
def row_at(t: HasRows, line: Int, place: Int) -> Int:
    """Return the row number stored at position `place` of the index bucket `line`."""
    return np.int64(load(t.rows, line * ROWS_PER_LINE + ROWS_AT + place))


@inlined
def _find_in_line(
    t: HasRows,
    key_stride: Int,
    line: Int,
    tag: np.uint16,
    fid: np.uint64,
) -> Int:
    """Return the position of a feature ID in the index bucket `line`, or -1 if it is absent."""
    mask = match_tags(t.tags, line * TAGS_PER_LINE, tag) & ANY_PLACE
    while mask != 0:
        place: Int = lowest_bit(mask)
        if load(t.keys, row_at(t, line, place) * key_stride) == fid:
            return place
        mask &= mask - 1
    return -1


@inlined
def _find_in_lines(
    t: HasRows, key_stride: Int, fid: np.uint64, mixed: np.uint64
) -> tuple[Int, Int]:
    """Return the (bucket, position) of a feature ID in the index. The position is -1 if it is absent."""
    tag = hash_tag(mixed)
    line = first_line(mixed, t)
    place = _find_in_line(t, key_stride, line, tag, fid)
    if place < 0:
        line = second_line(mixed, t)
        place = _find_in_line(t, key_stride, line, tag, fid)
    return line, place


@inlined
def _find_in_stash(t: HasRows, key_stride: Int, fid: np.uint64) -> Int:
    """Search the index's overflow list for a feature ID, and return its offset in `t.rows`, or -1."""
    at = load(t.counters, STASH_AT)
    for i in range(at, at + load(t.counters, STASHED)):
        if load(t.keys, np.int64(load(t.rows, i)) * key_stride) == fid:
            return i
    return -1


@inlined
def find_row(
    t: HasRows,
    key_stride: Int,
    fid: np.uint64,
    mixed: np.uint64,
) -> Int:
    """Return the row of a feature ID, or -1. This does not prefetch, so use it only for single keys."""
    line, place = _find_in_lines(t, key_stride, fid, mixed)
    if place < 0 and load(t.counters, STASHED) > 0:
        at = _find_in_stash(t, key_stride, fid)
        return np.int64(load(t.rows, at)) if at >= 0 else np.int64(-1)
    return row_at(t, line, place) if place >= 0 else np.int64(-1)


@inlined
def _write_entry(
    t: HasRows,
    line: Int,
    place: Int,
    tag: np.uint16,
    row: Int,
) -> None:
    store(t.tags, line * TAGS_PER_LINE + place, tag)
    store(t.rows, line * ROWS_PER_LINE + ROWS_AT + place, np.uint32(row))


@inlined
def _find_empty_place(t: HasRows, line: Int) -> Int:
    mask = match_tags(t.tags, line * TAGS_PER_LINE, _EMPTY) & ANY_PLACE
    return lowest_bit(mask) if mask != 0 else np.int64(-1)


@inlined
def prefetch_insert_line(t: HasRows, mixed: np.uint64) -> None:
    """Prefetch the index bucket that a new key would go into. The key's first bucket should be in cache."""
    first = first_line(mixed, t)
    line = first if _find_empty_place(t, first) >= 0 else second_line(mixed, t)
    prefetch_line(t.tags, line * TAGS_PER_LINE)


@inlined
def _other_line(mixed: np.uint64, line: Int, t: HasRows) -> Int:
    first = first_line(mixed, t)
    return second_line(mixed, t) if first == line else first


@inlined
def _cuckoo_insert(
    t: HasRows,
    key_stride: Int,
    line: Int,
    tag: np.uint16,
    row: Int,
) -> bool:
    """Insert an entry into a full bucket by displacing others (cuckoo hashing), and return whether it worked.

    Each step tries to move any of the ten entries before it displaces one. On failure, one entry (not always
    the given one) is left in t.counters[HELD_TAG] and t.counters[HELD_ROW].
    """
    place: Int
    for step in range(_MAX_KICKS):
        for place in range(_KEYS_AHEAD):
            prefetch_line(t.keys, row_at(t, line, place) * key_stride)

        # Make space by moving an entry whose other line has an empty position.
        for place in range(PLACES):
            ahead = min(place + _KEYS_AHEAD, PLACES - 1)
            prefetch_line(t.keys, row_at(t, line, ahead) * key_stride)
            resident = row_at(t, line, place)
            other = _other_line(mix64(load(t.keys, resident * key_stride)), line, t)
            free = _find_empty_place(t, other) if other != line else np.int64(-1)
            if free >= 0:
                _write_entry(t, other, free, load(t.tags, line * TAGS_PER_LINE + place), resident)
                _write_entry(t, line, place, tag, row)
                t.counters[KICKS] += 1
                return True

        # All alternative lines are full. Displace an entry (a different position each step) and reinsert it.
        place = np.int64((line + step) % PLACES)
        victim = row_at(t, line, place)
        victim_tag = load(t.tags, line * TAGS_PER_LINE + place)
        _write_entry(t, line, place, tag, row)
        t.counters[KICKS] += 1
        tag = victim_tag
        row = victim
        line = _other_line(mix64(load(t.keys, row * key_stride)), line, t)
        free = _find_empty_place(t, line)
        if free >= 0:
            _write_entry(t, line, free, tag, row)
            return True

    t.counters[HELD_TAG] = np.int64(tag)
    t.counters[HELD_ROW] = row
    return False


@out_of_line
def _split_one_line(
    t: HasRows,
    key_stride: Int,
) -> None:
    """Grow the index by one bucket, and move the entries that now hash to it (linear hashing)."""
    new = t.counters[N_LINES]
    if new > 2 * t.counters[LOW_MASK] + 1:
        t.counters[LOW_MASK] = 2 * t.counters[LOW_MASK] + 1
    source = new - (t.counters[LOW_MASK] + 1)
    t.counters[N_LINES] = new + 1

    # An empty position prefetches an arbitrary row.
    for place in range(PLACES):
        prefetch_line(t.keys, row_at(t, source + _SPLITS_AHEAD, place) * key_stride)

    free = np.int64(0)
    for place in range(PLACES):
        tag = load(t.tags, source * TAGS_PER_LINE + place)
        if tag != _EMPTY:
            row = row_at(t, source, place)
            mixed = mix64(load(t.keys, row * key_stride))
            first = first_line(mixed, t)
            # The entry stays if `source` is still its first line. Otherwise it moves if one of its lines is the new one.
            if first == new or (first != source and second_line(mixed, t) == new):
                _write_entry(t, new, free, tag, row)
                store(t.tags, source * TAGS_PER_LINE + place, _EMPTY)
                free += 1


@inlined
def grow_index(t: HasRows, key_stride: Int, most_lines: Int) -> None:
    """Grow a small index by up to `most_lines` more than its load requires.

    In a sparse index, few keys need their second line or displace other keys (docs/design/tables.md#row-cache).
    """
    reserved = t.counters[STASH_AT] // ROWS_PER_LINE  # the lines that fit before the stash
    wanted = min(t.counters[LIVE] // _SPARSE_LOAD, _SPARSE_LINES, reserved)
    for _ in range(min(wanted - t.counters[N_LINES], most_lines)):
        _split_one_line(t, key_stride)


@inlined
def insert_entry(
    t: HasRows,
    key_stride: Int,
    mixed: np.uint64,
    row: Int,
) -> None:
    """Add a new row to the index, and grow the index as needed. The row must already contain its key.

    This cannot fail, because the index reserves space for the table's full capacity.
    """
    while (t.counters[LIVE] + 1) * 256 > t.counters[N_LINES] * _SPLIT_LOAD_256:
        _split_one_line(t, key_stride)
    t.counters[LIVE] += 1

    tag = hash_tag(mixed)
    while True:
        line = first_line(mixed, t)
        free = _find_empty_place(t, line)
        if free < 0:
            line = second_line(mixed, t)
            free = _find_empty_place(t, line)
        if free >= 0:
            _write_entry(t, line, free, tag, row)
            return
        if _cuckoo_insert(t, key_stride, line, tag, row):
            return

        # One entry is left over. It goes to the stash if the index may not grow further.
        tag = np.uint16(t.counters[HELD_TAG])
        row = t.counters[HELD_ROW]
        if t.counters[N_LINES] >= _line_limit(t.counters[LIVE]):
            store(t.rows, t.counters[STASH_AT] + t.counters[STASHED], np.uint32(row))
            t.counters[STASHED] += 1
            return
        # Grow, then retry the leftover entry. This has only been observed in very small indexes.
        _split_one_line(t, key_stride)
        mixed = mix64(load(t.keys, row * key_stride))


@inlined
def remove_entry(
    t: HasRows,
    key_stride: Int,
    fid: np.uint64,
    mixed: np.uint64,
) -> Int:
    """Remove a feature ID from the index and return its row, or -1. The row itself is unchanged."""
    line, place = _find_in_lines(t, key_stride, fid, mixed)
    if place < 0:
        at = _find_in_stash(t, key_stride, fid)
        if at < 0:
            return np.int64(-1)

        # The last entry of the stash fills the gap.
        row = np.int64(load(t.rows, at))
        t.counters[STASHED] -= 1
        store(t.rows, at, load(t.rows, t.counters[STASH_AT] + t.counters[STASHED]))
        t.counters[LIVE] -= 1
        return row

    store(t.tags, line * TAGS_PER_LINE + place, _EMPTY)
    t.counters[LIVE] -= 1
    return row_at(t, line, place)
