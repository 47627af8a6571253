"""NumPy helpers for stored rows and their buckets, which avoid loading any kernels.

Loading kernels takes half a second, which is too slow for a command that inspects one row.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.block.block import TableDelta

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U16, U64, Bool

BUCKETS = 1024  # as in ps.kernels.routing; a test compares the two

# A bucket is the top 10 bits of an ID's 64-bit hash.
_BUCKET_SHIFT = np.uint64(54)
# The constants of MurmurHash3's 64-bit finalizer.
_SHIFT = np.uint64(33)
_MULTIPLY_1 = np.uint64(0xFF51AFD7ED558CCD)
_MULTIPLY_2 = np.uint64(0xC4CEB9FE1A85EC53)


def mix64(fids: U64) -> U64:
    """Apply the hash ps.kernels.hashing.mix64 to every fid: uint64[n] -> uint64[n]."""
    mixed = fids ^ (fids >> _SHIFT)
    mixed *= _MULTIPLY_1
    mixed ^= mixed >> _SHIFT
    mixed *= _MULTIPLY_2
    mixed ^= mixed >> _SHIFT
    return mixed


def row_buckets(fids: U64) -> U16:
    """Return the hash bucket of each feature ID, which determines its shard: uint64[n] -> uint16[n]."""
    return (mix64(fids) >> _BUCKET_SHIFT).astype(np.uint16)


def empty_delta(width: int, state_width: int, room: int = 0) -> TableDelta:
    """Return an empty TableDelta with the given row widths, or one with `room` uninitialized rows."""
    return TableDelta(
        fids=np.empty(room, np.uint64),
        last_seen_s=np.empty(room, np.uint32),
        weights=np.empty((room, width), np.float32),
        state=np.empty((room, state_width), np.float32),
        removed=np.empty(0, np.uint64),
    )


def first_rows(rows: TableDelta, n: int) -> TableDelta:
    """Return views of the first n rows."""
    return TableDelta(
        rows.fids[:n], rows.last_seen_s[:n], rows.weights[:n], rows.state[:n], rows.removed
    )


def select_rows(rows: TableDelta, places: I64 | Bool, removed: I64 | Bool) -> TableDelta:
    """Copy the rows at `places` and the removals at `removed`, each given as indexes or a mask."""
    # take() copies rows of a matrix several times faster than indexing does.
    indexes = np.flatnonzero(places) if places.dtype == np.bool_ else places
    return TableDelta(
        fids=rows.fids.take(indexes),
        last_seen_s=rows.last_seen_s.take(indexes),
        weights=rows.weights.take(indexes, axis=0),
        state=rows.state.take(indexes, axis=0),
        removed=rows.removed[removed],
    )


def rows_in_buckets(rows: TableDelta, first_bucket: int, end_bucket: int) -> TableDelta:
    """Return the changed and removed rows in a range of ID hash buckets, or `rows` if that is all."""
    if first_bucket <= 0 and end_bucket >= BUCKETS:
        return rows

    def is_in_range(fids: U64) -> Bool:
        buckets = row_buckets(fids)
        return (buckets >= first_bucket) & (buckets < end_bucket)

    inside = is_in_range(rows.fids)
    removed = is_in_range(rows.removed)
    return rows if inside.all() and removed.all() else select_rows(rows, inside, removed)


def merge_newest(changes: Sequence[TableDelta]) -> TableDelta:
    """Merge consecutive deltas into one, sorted by feature ID, keeping each ID's newest row or removal.

    Raises ShapeError if the deltas have different shapes.
    """
    fids = np.concatenate([part for delta in changes for part in (delta.removed, delta.fids)])
    # An entry is an index into `fids`. Each delta's removals precede its rows, so its row wins over its removal.
    # This holds the index of each entry in the concatenated rows, or -1 for a removal.
    row_of_entry = np.full(fids.size, -1, dtype=np.int64)
    entry = 0
    row = 0
    for change in changes:
        entry += change.removed.size
        count = change.fids.size
        row_of_entry[entry : entry + count] = np.arange(row, row + count)
        entry += count
        row += count

    # The sort is stable, so the last entry of each ID is its newest.
    order = np.argsort(fids, kind="stable")
    ordered = fids[order]
    is_last = np.ones(fids.size, dtype=np.bool_)
    is_last[:-1] = ordered[1:] != ordered[:-1]
    newest_entries = order[is_last]

    newest_rows = row_of_entry[newest_entries]
    is_row = newest_rows >= 0
    places = newest_rows[is_row]
    return TableDelta(
        fids=fids[newest_entries[is_row]],
        last_seen_s=np.concatenate([delta.last_seen_s for delta in changes])[places],
        weights=np.concatenate([delta.weights for delta in changes])[places],
        state=np.concatenate([delta.state for delta in changes])[places],
        removed=fids[newest_entries[~is_row]],
    )


class BucketRange(NamedTuple):
    """A half-open range [first, end) of the hash buckets that assign feature IDs to shards."""

    first: int
    end: int

    def overlaps(self, other: BucketRange) -> bool:
        """Return whether the two ranges overlap."""
        return self.first < other.end and other.first < self.end


ALL_BUCKETS = BucketRange(0, BUCKETS)


def bucket_ranges(shards: int) -> list[BucketRange]:
    """Divide the feature ID hash buckets evenly, and return each shard's range. Raises SpecError."""
    if not 1 <= shards <= BUCKETS:
        raise SpecError(
            f"cannot divide {BUCKETS:,} hash buckets among {shards} shards; use 1 to {BUCKETS:,} shards"
        )
    # Shard k starts at bucket k * BUCKETS / shards, rounded up.
    edges = [-(-shard * BUCKETS // shards) for shard in range(shards + 1)]
    return [BucketRange(first, end) for first, end in pairwise(edges)]
