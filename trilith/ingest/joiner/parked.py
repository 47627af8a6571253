"""The entries of a join table that do not fit into memory, in a temporary database (docs/design/joiner.md#long-windows).

Due times are rounded down to ticks. One value holds the rows of one request and tick, and the database orders
the values by tick. Memory holds a sorted 64-bit address for each value: the high bits of the request's hash,
then the low bits of the tick. Rows with equal addresses share a value, so a collision changes no result.

An address has 44 bits of hash followed by 20 bits of tick. The database key, called a name below, has the same two
parts in the opposite order. So a request is a range of addresses, and a tick is a range of database keys. An address
can outlive its value, and then yields no rows.

A row's own key has two hashes: `low` (column 0 of `keys`) covers the request and the item, and `high` (column 1) only
the request.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.joiner.database import keys_between
from trilith.ingest.joiner.records import BEFORE_ALL

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U64
    from trilith.ingest.joiner.database import Database

# See JoinEntries for the fields.
ROW = np.dtype(
    [("low", "u8"), ("high", "u8"), ("shown_us", "i8"), ("due_us", "i8"), ("serial", "i8")]  # noqa: RUF005
    + [("segments", "i4"), ("places", "i4"), ("reported", "u4"), ("tallied", "u4"), ("phase", "u1")]
    + [("previous_us", "i8"), ("is_superseded", "?")]
)
_TICK_BITS = 20
_HASH_BITS = 44
_TICK_MASK = (1 << _TICK_BITS) - 1
# The longest wait spans about this many ticks, which is far fewer than an address can tell apart.
_TICKS_PER_WAIT = 1 << 16
_SHORTEST_TICK_US = 1 << 16
# The recent addresses are merged once they exceed one in this many of the older ones.
_MERGE_RATIO = 16
# These limits bound temporary memory. A transaction holds every page that it touches.
_VALUES_AT_ONCE = 256
_ADDRESSES_AT_ONCE = 1 << 20
# A request's rows are alike, so compression lets several requests share a page on disk.
_CODEC = pa.Codec("lz4_raw")
_LEAST_COMPRESSED_BYTES = 512
_SIZE_BYTES = 4


class ParkedRows:
    """Arrays of ROW on disk, which are taken back by key or by due time. Not thread-safe."""

    def __init__(self, database: Database, longest_wait_us: int) -> None:
        self._database = database
        self._tick_us = max(longest_wait_us // _TICKS_PER_WAIT, _SHORTEST_TICK_US)
        # The sorted ticks that were parked and have not been taken as due.
        self._ticks: I64 = np.empty(0, np.int64)
        # New addresses gather in a short array, because merging them into the long one moves all of it.
        self._recent: U64 = np.empty(0, np.uint64)
        self._older: U64 = np.empty(0, np.uint64)
        # The end of the latest tick that was taken. Parking rows that are due earlier would be in vain.
        self.taken_us = BEFORE_ALL

    def add(self, rows: np.ndarray) -> None:
        """Store rows. Those with the same key and due time keep their order."""
        addresses, values = self._group_by_address(rows)
        for begin in range(0, len(values), _VALUES_AT_ONCE):
            self._database.write(partial(_append_values, values[begin : begin + _VALUES_AT_ONCE]))
        _merge_sorted(self._recent, addresses)
        self._ticks = np.union1d(self._ticks, rows["due_us"] // self._tick_us)

        if _MERGE_RATIO * len(self._recent) > len(self._older):
            self._drop_old_addresses()
            _merge_sorted(self._older, self._recent)
            self._recent = np.empty(0, np.uint64)

    def take(self, keys: U64) -> Iterator[np.ndarray]:
        """Remove and yield the rows with these keys, uint64[n, 2]."""
        if not len(self._ticks):
            return
        # Find the values of these requests, whatever their ticks. _pop() then picks the wanted items from them.
        runs = (self._recent, self._older)
        mask = np.uint64(_TICK_MASK)
        matches = [run[find_address_indices(run, keys[:, 1], mask)] for run in runs]
        names = np.sort(_database_keys(np.concatenate(matches)))

        item_hashes = np.sort(keys[:, 0])
        for begin in range(0, len(names), _VALUES_AT_ONCE):
            yield self._database.write(
                partial(self._pop, names[begin : begin + _VALUES_AT_ONCE], item_hashes)
            )

    def take_due(self, until_us: int, enough: int) -> np.ndarray | None:
        """Remove the earliest ticks until they give `enough` rows. Return None if none begins by `until_us`."""
        due_ticks = int(np.searchsorted(self._ticks, until_us // self._tick_us, "right"))

        def pop_due_ticks(transaction: Any) -> tuple[int, bytearray]:
            """Return the number of ticks that were removed, and their rows."""
            count = 0
            data = bytearray()
            while count < due_ticks and len(data) < enough * ROW.itemsize:
                # The database keys of one tick run from all hash bits clear to all hash bits set.
                first = (int(self._ticks[count]) & _TICK_MASK) << _HASH_BITS
                last = first + (1 << _HASH_BITS) - 1
                for name in keys_between(transaction, first.to_bytes(8), last.to_bytes(8)):
                    data += _decode_rows(transaction.pop(name))
                count += 1
            return count, data

        if not due_ticks:
            return None
        count, data = self._database.write(pop_due_ticks)
        self.taken_us = (int(self._ticks[count - 1]) + 1) * self._tick_us
        self._ticks = self._ticks[count:]
        return np.frombuffer(data, ROW)

    def _group_by_address(self, rows: np.ndarray) -> tuple[U64, list[tuple[bytes, bytes]]]:
        """Return the distinct addresses of rows, and the database key and value for each."""
        ticks = ((rows["due_us"] // self._tick_us) & _TICK_MASK).astype(np.uint64)
        addresses: U64 = (rows["high"] & ~np.uint64(_TICK_MASK)) | ticks
        # Sort the rows by database key. Each run of equal keys, which begins at one of `starts`, becomes one value.
        order = np.argsort(_database_keys(addresses), kind="stable")
        names, starts = np.unique(_database_keys(addresses[order]), return_index=True)

        data = rows.take(order).tobytes()
        bounds = pairwise([*(starts * ROW.itemsize).tolist(), len(data)])
        values = [data[begin:end] for begin, end in bounds]
        return addresses[order[starts]], list(zip(_keys_to_bytes(names), values, strict=True))

    def _pop(self, names: U64, wanted: U64, transaction: Any) -> np.ndarray:
        """Remove the rows with the sorted hashes `wanted` from some database values, and return them."""
        values = [_decode_rows(transaction.pop(name)) for name in _keys_to_bytes(names)]
        rows = np.frombuffer(b"".join(values), ROW)
        # Test membership by binary search, and put the other rows back.
        nearest = wanted.take(np.searchsorted(wanted, rows["low"]), mode="clip")
        is_wanted = nearest == rows["low"]
        _, other_values = self._group_by_address(rows.compress(~is_wanted))
        _append_values(other_values, transaction)
        return rows.compress(is_wanted)

    def _drop_old_addresses(self) -> None:
        """Drop repeated addresses and those of past ticks, without copying the array."""
        is_parked = np.zeros(_TICK_MASK + 1, np.bool_)
        is_parked[self._ticks & _TICK_MASK] = True

        # Move the kept addresses to the front, one part at a time. `size` is their number so far.
        size = 0
        for begin in range(0, len(self._older), _ADDRESSES_AT_ONCE):
            part = self._older[begin : begin + _ADDRESSES_AT_ONCE]
            is_last_copy = np.append(part[1:] != part[:-1], [True])
            part = part[is_parked[part & _TICK_MASK] & is_last_copy]
            self._older[size : size + len(part)] = part
            size += len(part)
        self._older.resize(size, refcheck=False)


def find_address_indices(addresses: U64, hashes: U64, mask: np.uint64) -> I64:
    """Return the ascending indices of the sorted addresses that equal one of the hashes outside the mask."""
    # The mask covers the low bits, so the matches of a hash run from those bits all clear to those bits all set.
    lasts = np.unique(hashes | mask)
    ends = np.searchsorted(addresses, lasts, "right")
    counts = ends - np.searchsorted(addresses, lasts ^ mask)
    # Concatenate the ranges [end - count, end).
    # For example, the ends [3, 9] and the counts [2, 1] give [1, 1, 6] + [0, 1, 2], which is [1, 2, 8].
    places: I64 = np.repeat(ends - counts.cumsum(), counts) + np.arange(counts.sum())
    return places


def _append_values(values: list[tuple[bytes, bytes]], transaction: Any) -> None:
    """Append encoded ROWs to the database's values, given as pairs of a database key and the bytes to add."""
    for name, value in values:
        transaction.put(name, _encode_rows(_decode_rows(transaction.get(name)) + value))


def _encode_rows(rows: bytes) -> bytes:
    """Return a database value: the size of the rows, and then the rows, which are compressed unless few."""
    is_small = len(rows) < _LEAST_COMPRESSED_BYTES
    body: bytes = rows if is_small else _CODEC.compress(rows, asbytes=True)
    return len(rows).to_bytes(_SIZE_BYTES) + body


def _decode_rows(value: bytes | memoryview | None) -> bytes:
    if value is None:
        return b""
    size = int.from_bytes(value[:_SIZE_BYTES])
    body = value[_SIZE_BYTES:]
    is_small = size < _LEAST_COMPRESSED_BYTES
    return bytes(body) if is_small else _CODEC.decompress(body, size, asbytes=True)


def _merge_sorted(run: U64, more: U64) -> None:
    """Add values to a sorted array that has no views, in place. The stable sort merges runs in linear time."""
    size = len(run)
    run.resize(size + len(more), refcheck=False)
    run[size:] = np.sort(more)
    run.sort(kind="stable")


def _database_keys(addresses: U64) -> U64:
    """Return the database keys of addresses, in which the tick comes first."""
    return addresses << np.uint64(_HASH_BITS) | addresses >> np.uint64(_TICK_BITS)


def _keys_to_bytes(names: U64) -> list[Any]:
    """Convert database keys to 8 big-endian bytes each, so that the database sorts them as numbers."""
    return list(names.astype(">u8").view("V8").tolist())
