"""Kernels that deduplicate a batch's feature IDs with a scratch hash table, in order of first occurrence."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import gil_kernel, inlined, kernel
from trilith.ps.kernels.intrinsics import load, store

if TYPE_CHECKING:
    from trilith.base.arrays import I32, I64, U32, U64

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # 2^64 / golden ratio: Fibonacci hashing, Knuth vol. 3, 6.4
_SLOT_SHIFT = np.uint64(48)
_GROUP_FIDS = 1_024
_EMPTY = np.int32(-1)


@inlined
def _number_fids(
    fids: U64, table: I32, unique: U64, counts: U32, inverse: I64, u: np.int64
) -> np.int64:
    """Append the distinct IDs to the first u entries of `unique`, and return the new count."""
    # Clear only enough of the table for a load factor of 1/4. A cell holds an index of `unique`.
    bits = 1
    while 1 << bits < min(4 * len(fids), len(table)):
        bits += 1
    mask = (1 << bits) - 1
    shift = np.uint64(64 - bits)
    for i in range(mask + 1):
        store(table, i, _EMPTY)

    for i in range(len(fids)):
        fid = load(fids, i)
        cell = np.int64((fid * _GOLDEN) >> shift)
        number = np.int64(load(table, cell))
        while number != _EMPTY and load(unique, number) != fid:
            cell = (cell + 1) & mask
            number = np.int64(load(table, cell))

        if number == _EMPTY:
            number = u
            store(table, cell, np.int32(u))
            store(unique, u, fid)
            store(counts, u, np.uint32(1))
            u += 1
        else:
            store(counts, number, np.uint32(load(counts, number) + 1))
        store(inverse, i, number)
    return u


@inlined
def _are_slots_contiguous(fids: U64, seen: I32) -> bool:
    """Return whether the IDs of each slot follow one another. `seen` is scratch, with 16 slots in each of 4,096 words."""
    for word in range(4_096):
        store(seen, word, np.int32(0))

    previous_slot = np.int64(-1)
    for i in range(len(fids)):
        slot = np.int64(load(fids, i) >> _SLOT_SHIFT)
        if slot != previous_slot:
            if seen[slot >> 4] & 1 << (slot & 15):
                return False
            seen[slot >> 4] |= 1 << (slot & 15)
            previous_slot = slot
    return True


@kernel
def unique_fids(fids: U64, table: I32, unique: U64, counts: U32, inverse: I64) -> int:
    """Number the distinct feature IDs in order of first occurrence, and return their count u.

    fids: uint64[m].
    table: int32[power of two >= 2 m], scratch.
    unique: uint64[>= m], counts: uint32[>= m]; their first u entries are set.
    inverse: int64[m], such that unique[inverse[i]] == fids[i].
    """
    # Groups of whole slots share no ID, and the hash table of one group fits in the cache.
    # With more than 4,096 IDs, `table` also has the 4,096 words that _are_slots_contiguous() needs.
    has_groups = len(fids) > 4 * _GROUP_FIDS and _are_slots_contiguous(fids, table)
    u = np.int64(0)
    begin = 0
    while begin < len(fids):
        # A group has at least _GROUP_FIDS IDs, if that many remain, and extends to the end of its last slot.
        end = min(begin + _GROUP_FIDS, len(fids)) if has_groups else len(fids)
        while end < len(fids) and (load(fids, end) ^ load(fids, end - 1)) >> _SLOT_SHIFT == 0:
            end += 1
        u = _number_fids(fids[begin:end], table, unique, counts, inverse[begin:end], u)
        begin = end
    return int(u)


@gil_kernel
def unique_fids_small(fids: U64, table: I32, unique: U64, counts: U32, inverse: I64) -> int:
    """Run unique_fids() without releasing the GIL, which is faster for small inputs."""
    return unique_fids(fids, table, unique, counts, inverse)
