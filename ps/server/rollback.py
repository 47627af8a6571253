"""Find the rows in which a checkpoint differs from a live shard, without loading the checkpoint (docs/design/checkpoints.md#rollback)."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import TableFullError
from trilith.ps.block.block import TableDelta
from trilith.ps.kernels.layout import FREE_EPOCH
from trilith.ps.merge_rules import Overwrite
from trilith.ps.server.kernels.compare import compare_rows
from trilith.ps.server.port import RollbackResult
from trilith.ps.store.formats.rows import select_rows
from trilith.ps.table import Table, TableSpec
from trilith.ps.table.arrays import scratch

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import I64, Bool
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.shard.shard import Shard
    from trilith.ps.store.reading.restore import RowFilter

# The mark of a live row. A new row is not in the checkpoint.
_NEW, _SAME, _DIFFERENT = range(3)
# apply() scans this many marks between two reports of progress.
_PIECE_ROWS = 1 << 18
# A model update is held in memory, so it may take at most this share of the shard's size.
_MOST_SHARE = 1 / 8
# The memory for each removed ID, which has 8 bytes and is copied a few times before it is published.
_REMOVAL_BYTES = 32


class Comparison:
    """Compares a checkpoint with a live shard. The result is approximate if the shard trains meanwhile.

    It takes one byte per live row, and about 32 bytes per row that only the checkpoint has.
    restore: Restores the checkpoint through a row filter.

    A row filter is a factory of callbacks. The callback sees each piece of saved rows, and returns the rows to load, or
    None. The first pass loads none, and fills `_marks`, which is indexed by a live table's row numbers. The second pass
    loads only the rows that differ or that the live shard lacks.
    """

    def __init__(self, held: ConcurrentShard, restore: Callable[[RowFilter], Shard]) -> None:
        self._live_shard = held
        self._restore = restore
        self._live_tables = held.call_under_lock(
            lambda shard: {spec.name: shard.table(spec.name) for spec in held.spec.tables}
        )
        restore(self._start_comparison)

    def _start_comparison(self) -> Callable[[str, TableDelta], None]:
        """Reset the marks, and return the first pass's callback. A restore calls this at the start of each attempt."""
        self._marks = {
            name: np.zeros(table.rows.used_rows, np.uint8)
            for name, table in self._live_tables.items()
        }
        # The IDs that only the checkpoint has, by table name. A Table with rows of one float serves as a compact set.
        self._absent = defaultdict[str, Table](lambda: Table(TableSpec("rollback", 1, Overwrite())))
        return self._mark_differences

    def _mark_differences(self, name: str, rows: TableDelta) -> None:
        """Compare saved rows. They come oldest first, so the last mark of each row is the right one."""
        row_numbers, differs = self._live_shard.call_under_lock(
            lambda shard: compare_table(shard.table(name), rows)
        )
        marks = self._marks[name]
        # A number is negative if the live table lacks the ID, and beyond the marks if its row was added meanwhile.
        is_live = (row_numbers >= 0) & (row_numbers < marks.size)

        # The first n numbers belong to the saved rows, and the others to the saved removals.
        n = rows.fids.size
        is_saved_row_live = is_live[:n]
        removed_rows = row_numbers[n:][is_live[n:]]
        saved_rows = row_numbers[:n][is_saved_row_live]
        marks[removed_rows] = _NEW
        marks[saved_rows] = np.where(differs[is_saved_row_live], _DIFFERENT, _SAME)

        # Add the saved IDs that the live table lacks to the set, and take out those that this piece removes.
        if not is_live.all():
            fids = rows.fids[~is_saved_row_live]
            seen_s = np.zeros(fids.size, np.uint32)
            weights = np.zeros((fids.size, 1), np.float32)
            no_state = weights[:, :0]
            self._absent[name].load(TableDelta(fids, seen_s, weights, no_state, rows.removed))

    def summary(self, small_bytes: int) -> RollbackResult:
        """Count the differences. Raises TableFullError if the checkpoint's rows do not fit in the shard.

        small_bytes: Differences up to this size are never too large to publish, however small the shard is.
        """
        changed = removed = size_bytes = shard_bytes = 0
        for name, table in self._live_tables.items():
            marks = self._marks[name]
            row_bytes = 4 * table.rows.layout.stride  # the stride counts 32-bit words
            # _NEW is 0, so this counts the live rows that the checkpoint also has.
            kept = int(np.count_nonzero(marks))
            absent = len(self._absent.get(name, ()))
            if kept + absent > table.rows.capacity_rows:
                raise TableFullError(name, table.rows.capacity_rows)

            written = absent + int(np.count_nonzero(marks == _DIFFERENT))
            changed += written
            removed += max(len(table) - kept, 0)
            size_bytes += written * row_bytes
            shard_bytes += len(table) * row_bytes

        size_bytes += removed * _REMOVAL_BYTES
        is_too_large_to_publish = size_bytes > max(small_bytes, _MOST_SHARE * shard_bytes)
        return RollbackResult(changed, removed, is_too_large_to_publish)

    def load_earlier_state(self) -> Shard:
        """Read the checkpoint again, and return its state without the rows that have not changed."""
        return self._restore(lambda: self._changed_rows)

    def _changed_rows(self, name: str, rows: TableDelta) -> TableDelta:
        """Return the saved rows that the live table lacks or that are marked as different, and all removals."""
        marks = self._marks[name]
        is_wanted = self._absent[name].contains(rows.fids)
        row_numbers, _ = self._live_shard.call_under_lock(
            lambda shard: compare_table(shard.table(name), rows)
        )
        row_numbers = row_numbers[: rows.fids.size]  # without those of the removals
        is_live = (row_numbers >= 0) & (row_numbers < marks.size)
        is_wanted[is_live] = marks[row_numbers[is_live]] == _DIFFERENT
        return select_rows(rows, np.flatnonzero(is_wanted), np.arange(rows.removed.size))

    def apply(self, earlier: Shard, on_progress: Callable[[], None]) -> None:
        """Remove the new rows from the live shard, and write the rows of load_earlier_state(). Needs the shard's lock."""
        for name, table in self._live_tables.items():
            arrays = table.rows.arrays
            layout = table.rows.layout
            marks = self._marks[name]
            for begin in range(0, marks.size, _PIECE_ROWS):
                # Free rows also have the mark _NEW, and are told apart by their epoch word. A row has `stride` 32-bit
                # words, and starts with its key.
                new_rows = begin + np.flatnonzero(marks[begin : begin + _PIECE_ROWS] == _NEW)
                first_words = new_rows * layout.stride
                is_in_use = arrays.meta[first_words + layout.epoch_at] != FREE_EPOCH
                table.remove(arrays.keys[first_words[is_in_use] // 2])  # a key is two words wide
                on_progress()

            for rows in earlier.table(name).export_pieces():
                table.upsert(rows.fids, rows.weights, rows.state, rows.last_seen_s)
                on_progress()


def compare_table(table: Table, rows: TableDelta) -> tuple[I64, Bool]:
    """Look up saved rows in a live table, and return two arrays.

    The first has the live row number of each of `rows.fids` and then of `rows.removed`, negative if there is none. The
    second is True for each of `rows.fids` whose live row has another time, or other bits in its weights or state.
    """
    table.check_delta_shape(rows)
    fids = np.concatenate([rows.fids, rows.removed])
    numbers = np.empty(fids.size, np.int64)
    differs = np.zeros(rows.fids.size, np.bool_)
    columns = rows.last_seen_s, rows.weights, rows.state
    seen_s, weights, state = (
        as_kernel_input(column).reshape(-1).view(np.uint32) for column in columns
    )
    live = table.rows
    compare_rows(
        live.reading, live.layout, fids, seen_s, weights, state, *scratch(), numbers, differs
    )
    return numbers, differs
