"""The shared-memory layout of a serving table that many processes read (docs/design/replicas.md#rows).

A row has `stride` 32-bit words: feature ID (2 words) | last_seen_s, if rows expire | encoded weights. A row
is written to an unused storage slot, and is immutable while an index entry references it.

The index is a hash table with linear probing over cache lines of eight 64-bit entries. A lookup starts at the
ID's home line and stops at the first line with a never-used entry, whose value is 0. An entry is version (16
bits) | hash tag (16) | storage slot (32). Slot 0 marks a removed ID.

The index is double-buffered in two areas, so that a larger index can be built during reads. header[INDEX]
holds the active area and its line count in a single word, which the kernels call `word`.

A *slot* is a row's position in the storage, and not the slot of a feature. A *place* is the position of an index entry.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, I64, U8, U16, U32, U64, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load

# The words of the header. Readers use the first four, and only the writer uses the rest.
INDEX = 0  # generation (24 bits; the lowest selects the area) | lines (40 bits)
CLOCK_S = 1  # event time
WRITES = 2  # rows written or removed so far
SALT = 3  # hash salt, so that clients cannot craft fids that share a line
LIVE = 8  # live rows
USED = 9  # entries that are not 0
NEXT_SLOT = 10  # the first slot that was never used
FREE_SLOT = 11  # head of the linked list of freed slots, or 0
HEADER_WORDS = 512  # one memory page

PLACES = 8  # entries of a line
ANY_PLACE = (1 << PLACES) - 1
LINES_BITS = 40
LINES_MASK = (1 << LINES_BITS) - 1
GENERATIONS = 1 << 23  # so that the word is never negative

KEY_WORDS = 2

# The parts of an index entry, which is version << 48 | tag << 32 | slot.
TAG_BITS = np.uint64(0xFFFF_0000_0000)
REMOVED = np.uint64(1 << 48)  # an entry whose fid was removed: no tag, no slot
_SLOT_BITS = np.uint64(0xFFFF_FFFF)
_SHIFT_32 = np.uint64(32)
_SHIFT_48 = np.uint64(48)
_LEAST_TAG = np.uint64(1 << 32)

# The scale of an int8 row is the upper half of a float32 (bfloat16).
SCALE_BYTES = 2

# Weight encodings. Only kernels use these numbers.
FLOAT32 = 0
FLOAT16 = 1
INT8 = 2  # a scale, followed by integer multiples of it
Q2_13 = 3  # int16 multiples of 2^-13; the minimum value means NaN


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
    """The word offsets within a serving row, and its weight encoding. seen_at is 0 if rows do not expire."""

    stride: int
    width: int
    seen_at: int
    weights_at: int
    encoding: int


@inlined
def index_offset(arrays: RowArrays, word: Int) -> Int:
    """Return the offset of the hash index that is in use (there are two). `word` is header[INDEX]."""
    area: Int = (word >> LINES_BITS & 1) * (arrays.entries.shape[0] // 2)
    return area


@inlined
def hash_fid(arrays: RowArrays, fid: np.uint64) -> np.uint64:
    """Return the salted 64-bit hash that determines a feature ID's position in the index."""
    return mix64(fid ^ np.uint64(load(arrays.header, SALT)))


@inlined
def home_line(mixed: np.uint64, lines: Int) -> Int:
    """Return the line in which the search for a key starts, given its hash.

    The low 32 bits of the hash are scaled to [0, lines), which needs no division (Lemire 2019).
    """
    return np.int64(((mixed & _SLOT_BITS) * np.uint64(lines)) >> _SHIFT_32)


@inlined
def hash_tag(mixed: np.uint64) -> np.uint64:
    """Return the nonzero 16-bit fingerprint of a hash, shifted to its position in an index entry."""
    return max(mixed & TAG_BITS, _LEAST_TAG)


@inlined
def pack_index_entry(version: Int, tag: np.uint64, slot: Int) -> np.uint64:
    """Pack a write counter (its low 16 bits), a hash tag and a storage slot into one 64-bit index entry."""
    return (np.uint64(version) << _SHIFT_48) | tag | np.uint64(slot)


@inlined
def entry_slot(entry: np.uint64) -> Int:
    """Return the storage slot that an index entry references, or 0 for none."""
    return np.int64(entry & _SLOT_BITS)


@inlined
def slot_fid(arrays: RowArrays, form: RowFormat, slot: Int) -> np.uint64:
    """Return the feature ID stored in a storage slot."""
    at = slot * form.stride
    low, high = np.uint64(load(arrays.words, at)), np.uint64(load(arrays.words, at + 1))
    return low | (high << _SHIFT_32)
