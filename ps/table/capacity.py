"""Check that a table has capacity for new feature IDs, and free expired rows to make space."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import TableFullError

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.ps.table.rows import TableRows


def excess_rows(rows: TableRows, fids: U64, clock_s: int) -> int:
    """Return the number of expired rows that must be freed before all feature IDs can have a row.

    Raises TableFullError if too few rows have expired.
    """
    if len(rows) + fids.size <= rows.capacity_rows:
        return 0
    missing = np.unique(fids[~rows.contains(fids, clock_s)]).size
    excess = len(rows) + missing - rows.capacity_rows
    if excess > 0 and excess > rows.count_overdue(clock_s):
        raise TableFullError(rows.spec.name, rows.capacity_rows)
    return max(excess, 0)


def make_room(rows: TableRows, fids: U64) -> None:
    """Free expired rows if the feature IDs would not fit otherwise. Raises TableFullError."""
    if excess_rows(rows, fids, rows.clock_s) > 0:
        rows.expire(rows.used)
