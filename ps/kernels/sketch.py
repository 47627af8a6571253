"""A sliding count-min sketch that counts recent occurrences of a feature ID with one cache line access.

An ID hashes to one 64-byte cache line, and to one cell in each of its four groups (a blocked count-min sketch
with conservative update: Cormode and Muthukrishnan 2005, Estan and Varghese 2002). Time is divided into
periods. A line holds the period of its last use, that period's cells, and the previous period's cells. Lines
are shifted or cleared lazily on access, so starting a new period needs no sweep over the memory.

The estimate is the count of the current period plus that of the previous one. It is never too low, unless a
cell saturates, and is too high only if other IDs share all four cells. A period ends after KEY_LIMIT new IDs
(two per line) or half the time window, so lines never fill up. At the end of a full period, about 1 ID in 70
is overcounted with narrow cells, and 1 in 12 with wide cells, where it matters less.

    line: period (8 bytes) | that period's cells (28 bytes) | the previous period's cells (28 bytes)

Narrow cells are uint8, in four groups of 7. Wide cells, for thresholds above 255, are uint16, in four groups
of 3. cells (uint8[64 * lines]), wide_cells (uint16[32 * lines]) and periods (int64[8 * lines]) view the same
memory. clock: int64[CLOCK_WIDTH], see the constants. changed: uint64[lines / 64], a dirty bit per line.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U8, U16, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load, store

LINE_BYTES = 64
KEYS_PER_LINE = 2  # new fids allowed per line and period

PERIOD = 0  # clock[PERIOD]: number of the period; starts at 1, so that untouched lines are old
KEYS = 1  # new fids seen in this period
KEY_LIMIT = 2  # the number of new fids that ends a period
PERIOD_START_S = 3  # event time at which the period began
NOW_S = 4  # event time of the latest push
LINE_MASK = 5  # lines - 1, lines being a power of two
WIDE = 6  # 1 where cells are uint16
SEED = 7  # seed of the Poisson admission draws
CLOCK_WIDTH = 8

NARROW_CEILING = 255
WIDE_CEILING = 65535

_HEADER_BYTES = 8
_NARROW_GROUP = 7
_WIDE_GROUP = 3
_HALF_BYTES = 28  # the cells of one period
_PERIODS_STRIDE = LINE_BYTES // 8  # the distance between two lines in `periods`
# Decorrelates the sketch's hash from the hash that selects the fid's bucket, shard and index line.
_APART = np.uint64(0xD6E8FEB86659FD93)
_LOW_32 = np.uint64(0xFFFFFFFF)
_SHIFT_32 = np.uint64(32)
_BYTE = 8
_BYTE_MASK = 0xFF
_WORD_BITS = 6  # log2 of the bits in a word of changed
_BIT_MASK = 63


@inlined
def _start_next_period(clock: np.ndarray) -> None:
    store(clock, PERIOD, load(clock, PERIOD) + 1)
    store(clock, KEYS, np.int64(0))
    store(clock, PERIOD_START_S, load(clock, NOW_S))


@inlined
def _age_line(cells: np.ndarray, periods: np.ndarray, line: Int, period: Int) -> None:
    """Age one cache line of the sketch: keep its counts as the previous period's, or clear them if older."""
    behind = period - load(periods, line * _PERIODS_STRIDE)
    if behind == 0:
        return
    store(periods, line * _PERIODS_STRIDE, period)
    new_at = line * LINE_BYTES + _HEADER_BYTES
    for i in range(new_at, new_at + _HALF_BYTES):
        kept = load(cells, i) if behind == 1 else np.uint8(0)
        store(cells, i + _HALF_BYTES, kept)
        store(cells, i, np.uint8(0))


@inlined
def _read_counter(cells: np.ndarray, wide_cells: np.ndarray, wide: Int, at: Int) -> Int:
    return np.int64(load(wide_cells, at)) if wide else np.int64(load(cells, at))


@inlined
def _min_counter(
    cells: np.ndarray,
    wide_cells: np.ndarray,
    wide: Int,
    a: Int,
    b: Int,
    c: Int,
    d: Int,
) -> Int:
    least = _read_counter(cells, wide_cells, wide, a)
    for at in (b, c, d):
        cell = _read_counter(cells, wide_cells, wide, at)
        if cell < least:
            least = cell
    return least


@inlined
def _raise_to(cells: np.ndarray, wide_cells: np.ndarray, wide: Int, at: Int, value: Int) -> None:
    if _read_counter(cells, wide_cells, wide, at) < value:
        if wide:
            store(wide_cells, at, np.uint16(value))
        else:
            store(cells, at, np.uint8(value))


@inlined
def _counter_offsets(mixed: np.uint64, line: Int, wide: Int) -> tuple[Int, Int, Int, Int]:
    """Return the offsets of the four cells that a hash selects in the newer half of a line.

    The offsets index `wide_cells` if the sketch is wide, and `cells` otherwise.
    """
    group_size = _WIDE_GROUP if wide else _NARROW_GROUP
    at = (line * LINE_BYTES + _HEADER_BYTES) // (2 if wide else 1)

    # Each byte of `choice` selects a cell in one group: byte * group_size // 256.
    choice = np.int64(mixed >> _SHIFT_32)
    a = at + (((choice & _BYTE_MASK) * group_size) >> _BYTE)
    b = at + group_size + ((((choice >> _BYTE) & _BYTE_MASK) * group_size) >> _BYTE)
    c = at + 2 * group_size + ((((choice >> 2 * _BYTE) & _BYTE_MASK) * group_size) >> _BYTE)
    d = at + 3 * group_size + ((((choice >> 3 * _BYTE) & _BYTE_MASK) * group_size) >> _BYTE)
    return a, b, c, d


@kernel
def sketch_count(
    fid: np.uint64,
    cells: U8,
    wide_cells: U16,
    periods: I64,
    clock: I64,
) -> Int:
    """Return a feature ID's estimated count over the current and previous periods, without writing."""
    mixed = mix64(fid ^ _APART)
    line = np.int64(mixed & _LOW_32) & load(clock, LINE_MASK)
    behind = load(clock, PERIOD) - load(periods, line * _PERIODS_STRIDE)
    if behind > 1:
        return np.int64(0)
    wide = load(clock, WIDE)
    half = _HALF_BYTES // (2 if wide else 1)
    a, b, c, d = _counter_offsets(mixed, line, wide)
    count = _min_counter(cells, wide_cells, wide, a, b, c, d)
    # If the line is one period behind, its older half is too old to count.
    if behind == 0:
        count += _min_counter(cells, wide_cells, wide, a + half, b + half, c + half, d + half)
    return count


@inlined
def sketch_add(
    fid: np.uint64,
    count: Int,
    cells: np.ndarray,
    wide_cells: np.ndarray,
    periods: np.ndarray,
    clock: np.ndarray,
    changed: np.ndarray,
) -> Int:
    """Add `count` >= 1 occurrences of a feature ID, and return its updated recent count."""
    if load(clock, KEYS) >= load(clock, KEY_LIMIT):
        _start_next_period(clock)
    mixed = mix64(fid ^ _APART)
    line = np.int64(mixed & _LOW_32) & load(clock, LINE_MASK)
    _age_line(cells, periods, line, load(clock, PERIOD))
    word = line >> _WORD_BITS
    store(changed, word, load(changed, word) | (np.uint64(1) << np.uint64(line & _BIT_MASK)))

    wide = load(clock, WIDE)
    ceiling = WIDE_CEILING if wide else NARROW_CEILING
    half = _HALF_BYTES // (2 if wide else 1)
    a, b, c, d = _counter_offsets(mixed, line, wide)

    current_count = _min_counter(cells, wide_cells, wide, a, b, c, d)
    previous_count = _min_counter(cells, wide_cells, wide, a + half, b + half, c + half, d + half)
    new_count = current_count + count
    if new_count > ceiling:
        new_count = np.int64(ceiling)

    # A conservative update raises only the cells that are below the new count.
    _raise_to(cells, wide_cells, wide, a, new_count)
    _raise_to(cells, wide_cells, wide, b, new_count)
    _raise_to(cells, wide_cells, wide, c, new_count)
    _raise_to(cells, wide_cells, wide, d, new_count)
    if current_count == 0:  # the ID is new in this period
        store(clock, KEYS, load(clock, KEYS) + 1)
    return new_count + previous_count
