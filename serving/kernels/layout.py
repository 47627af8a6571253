"""How the rows of one table lie in memory that many processes read (docs/adr/0036).

A row is `stride` words of 32 bits: fid (2 words) | last_seen_s, where rows expire | weights, encoded. It is written
into a slot that no entry names, and never changed while one does.

The index is lines of eight entries of 64 bits, one cache line each. A fid's entry is in its home line, or in one that
follows it, before the first line with an entry that was never used. An entry is version (16 bits) | tag (16) |
slot (32). 0: never used; slot 0: its fid was removed.

There are two areas for the index. header[INDEX] says in one word which one is in use, and how many lines it has; a
larger index is made in the other area first.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, I64, U8, U16, U32, U64, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load

# Words of the header. Readers look at the first four; the others are the writer's.
INDEX = 0  # generation (24 bits; the last one is the area) | lines (40 bits)
CLOCK_S = 1  # event time
WRITES = 2  # rows written or removed so far
SALT = 3  # of the hash, so that nobody can choose fids that share a line
LIVE = 8  # rows there are
USED = 9  # entries that are not 0
NEXT_SLOT = 10  # the first slot that was never used
FREE_SLOT = 11  # a slot that was freed, first of a list through the slots; 0: none
HEADER_WORDS = 512  # a page

PLACES = 8  # entries of a line
ANY_PLACE = (1 << PLACES) - 1
LINES_BITS = 40
LINES_MASK = (1 << LINES_BITS) - 1
GENERATIONS = 1 << 23  # so that the word is never negative

KEY_WORDS = 2

TAG_BITS = np.uint64(0xFFFF_0000_0000)
REMOVED = np.uint64(1 << 48)  # an entry whose fid was removed: no tag, no slot
_SLOT_BITS = np.uint64(0xFFFF_FFFF)
_SHIFT_32 = np.uint64(32)
_SHIFT_48 = np.uint64(48)
_TAG_SHIFT = np.uint64(32)
_LEAST_TAG = np.uint64(1 << 32)

# The scale of an int8 row is the upper half of a float32 (bfloat16).
SCALE_BYTES = 2

# How weights are kept. The numbers are known to kernels alone.
FLOAT32 = 0
FLOAT16 = 1
INT8 = 2  # a scale, then the multiples of it
Q2_13 = 3  # multiples of 2^-13 as int16; the least is NaN


class RowArrays(NamedTuple):
    """The memory of one table. words, floats, halves and octets are four views of the same rows.

    header int64[HEADER_WORDS], entries uint64 (both areas, of the same size), words uint32.
    """

    header: I64
    entries: U64
    words: U32
    floats: F32
    halves: U16
    octets: U8


class RowFormat(NamedTuple):
    """Word offsets within a row, and how its weights are encoded. seen_at: 0 where rows do not expire."""

    stride: int
    width: int
    seen_at: int
    weights_at: int
    encoding: int


@inlined
def area_of(arrays: RowArrays, word: Int) -> Int:
    """Where in the index the area begins that header[INDEX] names."""
    area: Int = (word >> LINES_BITS & 1) * (arrays.entries.shape[0] // 2)
    return area


@inlined
def hash_of(arrays: RowArrays, fid: np.uint64) -> np.uint64:
    """The 64 bits from which home line and tag are cut."""
    return mix64(fid ^ np.uint64(load(arrays.header, SALT)))


@inlined
def home_of(mixed: np.uint64, lines: Int) -> Int:
    """The line where the search for a fid begins, by the low half of its hash (Lemire 2019)."""
    return np.int64(((mixed & _SLOT_BITS) * np.uint64(lines)) >> _SHIFT_32)


@inlined
def tag_of(mixed: np.uint64) -> np.uint64:
    """The tag of a fid, in its place within an entry; never 0."""
    return max(mixed & TAG_BITS, _LEAST_TAG)


@inlined
def entry_of(version: Int, tag: np.uint64, slot: Int) -> np.uint64:
    """An entry. version: header[WRITES], of which the lowest bits are kept."""
    return (np.uint64(version) << _SHIFT_48) | tag | np.uint64(slot)


@inlined
def slot_of(entry: np.uint64) -> Int:
    """The slot that an entry names; 0: none."""
    return np.int64(entry & _SLOT_BITS)


@inlined
def fid_in(arrays: RowArrays, form: RowFormat, slot: Int) -> np.uint64:
    """The fid that a slot holds."""
    at = slot * form.stride
    low, high = np.uint64(load(arrays.words, at)), np.uint64(load(arrays.words, at + 1))
    return low | (high << _SHIFT_32)
