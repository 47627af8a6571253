"""Copy the rows that changed since the last model version while training continues, or export all rows."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SealInProgressError
from trilith.ps.kernels import cut, delta, index
from trilith.ps.recycling import RecycledMemory
from trilith.ps.table.arrays import output_as_delta, output_buffer_bytes, with_output_buffers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import U64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.table.rows import TableRows

# Copying 4 MiB of rows takes a few milliseconds.
_PIECE_WORDS = 1 << 20
# A larger buffer belongs to an infrequent checkpoint. It is not reused, because compaction may need the memory next.
_MOST_RECYCLED_BYTES = 128 << 20


class Sealing:
    """The state for copying out one sync epoch's changed rows while the next epoch runs (docs/design/checkpoints.md#blocks).

    See Table.begin_seal(), Table.gather() and Table.finish_seal().
    """

    __slots__ = ("_memory", "_removed", "_rows")

    def __init__(self, rows: TableRows) -> None:
        self._rows = rows
        self._memory = RecycledMemory()
        # The fids removed in the epoch being sealed, or None if no epoch is being sealed.
        self._removed: U64 | None = None

    def check_not_sealing(self) -> None:
        """Raise SealInProgressError if the changed rows of the last model version are still being copied."""
        if self._removed is not None:
            raise SealInProgressError(
                f"table {self._rows.spec.name!r} is being sealed (its changed rows are being copied); "
                "call gather() until it is done, then finish_seal()"
            )

    def begin(self) -> None:
        """Freeze the set of changed rows, and allocate their output buffers.

        From here on, the kernels copy a frozen row before they change or free it (ps.kernels.cut).
        """
        self.check_not_sealing()
        rows = self._rows
        changed_rows = _count_changed_rows(rows)
        rows.arrays = with_output_buffers(rows.arrays, changed_rows, rows.layout, self._memory)
        self._removed = rows.drain_removals()
        cut.freeze_changed_rows(rows.arrays)
        # Otherwise no row has the current stamp, and the rows must not age while the stream is idle.
        if changed_rows:
            rows.advance_change_stamp()

    @property
    def pending_rows(self) -> int:
        return int(self._rows.arrays.counters[index.PENDING])

    def gather(self, budget_rows: int) -> bool:
        cut.gather_snapshot_rows(self._rows.arrays, self._rows.layout, budget_rows)
        return self.pending_rows == 0

    def finish(self) -> TableDelta:
        rows = self._rows
        missing = self.pending_rows
        if missing > 0:
            raise SealInProgressError(
                f"table {rows.spec.name!r}: {missing:,} rows are still to be gathered"
            )
        if self._removed is None:
            raise SealInProgressError(
                f"table {rows.spec.name!r} is not being sealed; call begin_seal() first"
            )

        sealed = output_as_delta(rows.arrays, rows.layout, self._removed)
        # The result now owns the output buffers, so the table gets empty ones.
        rows.arrays = with_output_buffers(rows.arrays, 0, rows.layout)
        self._removed = None
        if sum(output_buffer_bytes(sealed.fids.size, rows.layout)) > _MOST_RECYCLED_BYTES:
            self._memory = RecycledMemory()  # the old pool is freed with its last block
        return sealed

    def prepare(self) -> None:
        self._memory.preallocate(_changed_bytes(self._rows))

    def clear_changes(self) -> None:
        self.check_not_sealing()
        rows = self._rows
        rows.drain_removals()
        rows.arrays.touched[: _bitmap_words(rows.used_rows)] = 0
        rows.advance_change_stamp()


def unpublished_bytes(rows: TableRows) -> int:
    """Return the size of the changed rows, removed IDs and rows being sealed, which no block holds yet."""
    arrays = rows.arrays
    sealing_bytes = sum(output_buffer_bytes(arrays.out_fids.size, rows.layout))
    removed_bytes = arrays.counters.item(index.REMOVED) * rows.removed.itemsize
    return _changed_bytes(rows) + removed_bytes + sealing_bytes


def _changed_bytes(rows: TableRows) -> int:
    """Return the size of the rows that have changed since the last model version."""
    return sum(output_buffer_bytes(_count_changed_rows(rows), rows.layout))


def _count_changed_rows(rows: TableRows) -> int:
    return int(delta.count_marks(rows.arrays.touched, _bitmap_words(rows.used_rows)))


def export(rows: TableRows, *, with_overdue: bool) -> TableDelta:
    """Copy all rows. `with_overdue` includes those that have expired but are not yet freed."""
    marks = np.zeros(_bitmap_words(rows.used_rows), dtype=np.uint64)
    clock_s = 0 if with_overdue else rows.clock_s  # no row has expired at the time 0
    count = delta.mark_live(rows.arrays, rows.layout, rows.policies, clock_s, marks)
    arrays = with_output_buffers(rows.arrays, int(count), rows.layout)
    cut.gather_marked(arrays, rows.layout, marks)
    return output_as_delta(arrays, rows.layout, np.empty(0, dtype=np.uint64))


def export_pieces(rows: TableRows) -> Iterator[TableDelta]:
    """Yield all rows in pieces, between which the table may change.

    Each piece also lists the IDs that were removed in this epoch and are still absent, because an earlier piece may
    hold them.
    """
    stride = rows.layout.stride
    piece_rows = 1 + _PIECE_WORDS // stride
    for first in range(0, rows.used_rows, piece_rows):
        # The kernels see a table that consists of only these rows.
        arrays = rows.arrays
        first_word = first * stride
        part = copy(rows)
        part.arrays = arrays._replace(
            words=arrays.words[first_word:],
            meta=arrays.meta[first_word:],
            keys=arrays.keys[first_word // 2 :],  # a key is two words wide
            counters=arrays.counters.copy(),
        )
        part.counters = part.arrays.counters.data
        part.counters[index.NEXT_ROW] = min(piece_rows, rows.used_rows - first)

        removed = rows.removed_fids()
        is_recreated = rows.contains(removed, clock_s=0)
        yield replace(export(part, with_overdue=True), removed=removed[~is_recreated])


def _bitmap_words(rows: int) -> int:
    """Return the number of 64-bit words in a bitmap of this many rows."""
    return -(-rows // 64)
