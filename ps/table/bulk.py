"""Write full rows into a table in bulk, for Table.check_delta_shape(), apply(), load() and upsert()."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import TableFullError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.kernels import delta, index
from trilith.ps.table.arrays import as_fids, scratch
from trilith.ps.table.checks import check_rows

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U32, U64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.table.rows import TableRows

_NO_STATE: F32 = np.empty(0, dtype=np.float32)
_upsert_rows = bypass_dispatch(delta.upsert_rows)


def check_delta(rows: TableRows, change: TableDelta) -> None:
    """Raise ShapeError if a delta does not fit. A table without optimizer state ignores the delta's state."""
    as_fids(change.removed)  # only for its check
    state = change.state if rows.with_state else np.empty((change.fids.size, 0), np.float32)
    check_rows(rows.spec.name, rows.layout, change.fids, change.weights, state, change.last_seen_s)


def apply_delta(rows: TableRows, change: TableDelta) -> None:
    check_delta(rows, change)
    rows.remove(change.removed)
    state = change.state if rows.with_state else _NO_STATE
    upsert(rows, change.fids, change.weights, state, change.last_seen_s)


def load_delta(rows: TableRows, change: TableDelta, *, fresh: bool) -> None:
    """Load saved rows and removals without marking them as changed.

    fresh: Whether all IDs are unique and new to the table, so that they need no lookup.
    """
    check_delta(rows, change)

    # Loading is no change to publish, so the list of removed IDs is cut back to its current length.
    counters = rows.arrays.counters
    removal_count = int(counters[index.REMOVED])
    rows.remove(change.removed)
    counters[index.REMOVED] = removal_count

    state = change.state if rows.with_state else _NO_STATE
    if not fresh:
        # This may free expired rows to make room, so the list is cut back again.
        upsert(rows, change.fids, change.weights, state, change.last_seen_s, mark=False)
        counters[index.REMOVED] = removal_count
        return

    if len(rows) + change.fids.size > rows.capacity_rows:
        raise TableFullError(rows.spec.name, rows.capacity_rows)
    mixed, _ = scratch()
    delta.insert_new_rows(
        rows.arrays,
        rows.layout,
        as_fids(change.fids),
        as_kernel_input(change.last_seen_s),
        as_kernel_input(change.weights).reshape(-1),
        as_kernel_input(state).reshape(-1),
        mixed,
    )


def upsert(
    rows: TableRows, fids: U64, weights: F32, state: F32, last_seen_s: U32, *, mark: bool = True
) -> None:
    """Insert or overwrite full rows. If `mark` is set, include them in the next published update."""
    if state.size == 0 and rows.layout.state_width == 0:
        state = state.reshape(fids.size, 0)
    check_rows(rows.spec.name, rows.layout, fids, weights, state, last_seen_s)
    write_rows(rows, as_fids(fids), weights, last_seen_s, state, mark=mark)


def write_rows(
    rows: TableRows,
    fids: U64,
    weights: F32,
    last_seen_s: U32,
    state: F32 = _NO_STATE,
    *,
    mark: bool = True,
) -> None:
    """Run upsert() on arrays whose shapes and dtypes are known to fit. `fids` is a result of as_fids()."""
    rows.free_capacity_for(fids)
    mixed, found = scratch()
    _upsert_rows(
        rows.arrays,
        rows.layout,
        fids,
        as_kernel_input(last_seen_s),
        as_kernel_input(weights).ravel(),
        as_kernel_input(state).ravel(),
        rows.epoch,
        mark,
        mixed,
        found,
    )
