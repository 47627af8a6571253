"""Merge consecutive updates of one shard. The newest change of each ID wins."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from trilith.base.errors import ForeignBlockError, ShapeError, SpecError
from trilith.ps.block.block import Block, TableDelta
from trilith.ps.block.header import merge_headers
from trilith.ps.kernels import merge
from trilith.ps.kernels.routing import BUCKETS, group_by_shard

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I32, I64, U8, U32, U64
    from trilith.ps.block.block import Block

_FIRST_ENTRIES = 1024
_MAX_ENTRIES = (1 << 31) - 1  # kernels number entries with int32
_INDEX_BYTES_PER_ENTRY = 16  # 4 bytes per slot, 2 to 4 slots per entry
# A set grows toward its expected size by at most this multiple of the entries that it needs. Large steps are cheap:
# pages that are never written cost no memory, but each copy of the rows faults in new ones.
_GROWTH = 8
# The entries that are moved at once, which bounds the temporary copy.
_MOVED_ENTRIES = 4096


class ChangeSet:
    """The accumulated changes to one table's rows within the hash buckets [first_bucket, end_bucket).

    Memory is proportional to the number of changed feature IDs, not the number of changes. If width and
    state_width are 0, only the IDs are recorded.

    expected: An upper estimate of the number of changes. The set grows towards it in few, large steps.
    """

    def __init__(
        self,
        width: int,
        state_width: int,
        first_bucket: int = 0,
        end_bucket: int = BUCKETS,
        expected: int = 0,
    ) -> None:
        self.width = width
        self.state_width = state_width
        self.first_bucket = first_bucket
        self.end_bucket = end_bucket
        self._expected = expected
        self._count = 0
        # The cached result of group_by_bucket().
        self._grouped: tuple[I64, I64] | None = None

        # The first `_count` entries of these columns hold one change per ID, and `_index` is a hash table from an ID
        # to its entry. `kinds` tells removals from written rows. `weights` and `state` are flattened row by row.
        self.fids: U64 = np.empty(_FIRST_ENTRIES, dtype=np.uint64)
        self._build_index(_FIRST_ENTRIES)
        self.kinds: U8 = np.empty(_FIRST_ENTRIES, dtype=np.uint8)
        self.last_seen_s: U32 = np.empty(_FIRST_ENTRIES, dtype=np.uint32)
        self.weights: F32 = np.empty(_FIRST_ENTRIES * width, dtype=np.float32)
        self.state: F32 = np.empty(_FIRST_ENTRIES * state_width, dtype=np.float32)

    def __len__(self) -> int:
        return self._count

    def merge_newer(self, change: TableDelta) -> None:
        """Add newer changes to the set, applying removals before updated rows. Raises ShapeError."""
        widths = (change.weights.shape[1], change.state.shape[1])
        if self.width and widths != (self.width, self.state_width):
            raise ShapeError(
                f"cannot merge rows of {change.weights.shape[1]} weights and {change.state.shape[1]} "
                f"state values with rows of {self.width} and {self.state_width}"
            )

        self._grouped = None
        self._ensure_capacity(change.fids.size + change.removed.size)
        self._count = int(
            merge.merge_into_change_set(
                self._index,
                self.fids,
                self.kinds,
                self.last_seen_s,
                self.weights,
                self.state,
                self._count,
                self.width,
                self.state_width,
                _read_only_view(change.removed),
                _read_only_view(change.fids),
                _read_only_view(change.last_seen_s),
                _read_only_view(change.weights).reshape(-1),
                _read_only_view(change.state).reshape(-1),
                self.first_bucket,
                self.end_bucket,
            )
        )

    def group_by_bucket(self) -> tuple[I64, I64]:
        """Return the indices of the changes sorted by hash bucket, and each bucket's start (int64[1025])."""
        if self._grouped is not None:
            return self._grouped
        order = np.empty(self._count, dtype=np.int64)
        starts = np.zeros(BUCKETS + 2, dtype=np.int64)
        # Reuse the routing kernel, with each bucket as its own shard. It needs one spare entry at the end of
        # `starts`.
        every_bucket = np.arange(BUCKETS, dtype=np.uint16)
        grouped = np.empty(self._count, dtype=np.uint64)
        group_by_shard(self.fids[: self._count], every_bucket, order, grouped, starts)
        self._grouped = order, starts[: BUCKETS + 1]
        return self._grouped

    def to_delta(self) -> TableDelta:
        """Return the accumulated changes as one update: the newest rows, and the removed feature IDs.

        The update shares its memory with this set, so it is valid only until the next merge.
        """
        n = self._move_removals_to_end()
        return TableDelta(
            fids=self.fids[:n],
            last_seen_s=self.last_seen_s[:n],
            weights=self.weights[: n * self.width].reshape(n, self.width),
            state=self.state[: n * self.state_width].reshape(n, self.state_width),
            removed=self.fids[n : self._count],
        )

    def _move_removals_to_end(self) -> int:
        """Reorder the entries in place, so that the written rows come first. Return their number."""
        count = self._count
        is_removed = self.kinds[:count] == merge.REMOVED
        n = count - int(np.count_nonzero(is_removed))
        # Each removal among the first n entries trades places with a written row after them.
        holes = np.flatnonzero(is_removed[:n])
        sources = n + np.flatnonzero(~is_removed[n:])
        if not holes.size:
            return n

        for column in (self.fids, self.kinds, self.last_seen_s):
            at_holes = column[holes]
            column[holes] = column[sources]
            column[sources] = at_holes
        # A removal has no values, so these move in one direction only.
        for floats, width in ((self.weights, self.width), (self.state, self.state_width)):
            rows = floats[: count * width].reshape(count, width)
            for first in range(0, holes.size, _MOVED_ENTRIES):
                chunk = slice(first, first + _MOVED_ENTRIES)
                rows[holes[chunk]] = rows[sources[chunk]]

        self._grouped = None
        merge.fill_index(self._index, self.fids, count)
        return n

    def _build_index(self, entries: int) -> None:
        # An empty set uses the kernel too, so that it compiles in the warm-up and not when a set first grows.
        self._index: I32 = allocate_hash_index(entries)
        merge.fill_index(self._index, self.fids, self._count)

    def _ensure_capacity(self, more: int) -> None:
        needed = self._count + more
        if needed > _MAX_ENTRIES:
            raise ShapeError(
                f"too many changes to one table to merge at once ({needed:,}); use a smaller bucket range"
            )
        if self._index.size < 2 * needed:  # keep the index at most half full
            self._build_index(needed)
        if needed <= self.fids.size:
            return

        half_larger = self.fids.size * 3 // 2
        toward_expected = min(self._expected, _GROWTH * needed)
        size = max(needed, half_larger, toward_expected)
        self.fids = self._enlarged(self.fids, size)
        self.kinds = self._enlarged(self.kinds, size)
        self.last_seen_s = self._enlarged(self.last_seen_s, size)
        self.weights = self._enlarged(self.weights, size, self.width)
        self.state = self._enlarged(self.state, size, self.state_width)

    def _enlarged[A: npt.NDArray[Any]](self, column: A, entries: int, width: int = 1) -> A:
        """Return a copy of a flat column with capacity for this many entries."""
        enlarged: A = np.empty_like(column, shape=entries * width)
        enlarged[: self._count * width] = column[: self._count * width]
        return enlarged


def allocate_hash_index(entries: int, memory: I32 | None = None) -> I32:
    """Return an uninitialized hash index that `entries` entries fill at most halfway.

    The index reuses `memory` if that is large enough.
    """
    # The smallest power of two that is at least 2 * entries, and at least 2.
    size = 1 << max(1, (2 * entries - 1).bit_length())
    if memory is not None and size <= memory.size:
        return memory[:size]
    return np.empty(size, dtype=np.int32)


def changed_row_bytes(width: int, state_width: int) -> int:
    """Estimate the memory use of one changed row in bytes."""
    # The ID, the kind of change, the last-seen time, the floats and the index.
    return 8 + 1 + 4 + 4 * (width + state_width) + _INDEX_BYTES_PER_ENTRY


def _read_only_view[A: npt.NDArray[Any]](array: A) -> A:
    """Return a contiguous, read-only view of the array, copying only if necessary.

    Numba treats read-only arrays as a separate type, so this keeps the kernel to one signature.
    """
    flat = np.ascontiguousarray(array).view()
    flat.flags.writeable = False
    return flat  # type: ignore[return-value]


def merge_blocks(blocks: Sequence[Block]) -> Block:
    """Merge consecutive incremental updates of one shard into a single update with the same effect.

    The result keeps the newest value or removal of each row, dense variable and admission count.

    Raises SpecError for an empty list, ForeignBlockError for snapshots or mixed models or shards,
    BlockGapError if an update is missing, and ShapeError for mismatched rows.
    """
    if not blocks:
        raise SpecError("no blocks to merge; pass at least one")
    first = blocks[0]
    header = merge_headers(None, first)
    if len(blocks) == 1:
        return first

    changes: dict[str, list[TableDelta]] = {}
    for block in blocks:
        if block is not first:
            header = merge_headers(header, block)
        if block.model != first.model:
            raise ForeignBlockError(
                f"cannot merge the updates of two different models, {first.model} and {block.model}; "
                "write them separately"
            )
        for name, change in block.tables.items():
            changes.setdefault(name, []).append(change)

    tables = {name: _merge_table_deltas(parts) for name, parts in sorted(changes.items())}
    return replace(header, after=first.previous_cursor, tables=tables)


def _merge_table_deltas(parts: Sequence[TableDelta]) -> TableDelta:
    filled = [part for part in parts if part.fids.size or part.removed.size]
    if len(filled) == 1 and filled[0].fids.size + filled[0].removed.size > _FIRST_ENTRIES:
        # Do not copy a large update among empty ones, such as a rollback.
        return filled[0]

    expected = sum(part.fids.size + part.removed.size for part in parts)
    changes = ChangeSet(parts[0].weights.shape[1], parts[0].state.shape[1], expected=expected)
    for part in parts:
        changes.merge_newer(part)
    rows = changes.to_delta()
    for array in (rows.fids, rows.last_seen_s, rows.weights, rows.state, rows.removed):
        array.setflags(write=False)
    return rows
