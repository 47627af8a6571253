"""Sort orders for listing a slot's rows: most recently seen first, or largest weights first."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Literal

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.status import InspectedRow

# "weight" sorts by the L2 norm of the row, which is the absolute weight in logistic regression.
RowOrder = Literal["seen", "weight"]


def top_row_indexes(rows: TableDelta, places: I64, order: RowOrder, count: int) -> I64:
    """Sort the row indexes `places` in the given order, and return the first `count`. Feature IDs break ties."""
    key: I64 | F64
    if order == "seen":
        key = -rows.last_seen_s[places].astype(np.int64)
    else:
        key = -np.linalg.norm(rows.weights[places].astype(np.float64), axis=1)
    first: I64 = places[np.lexsort((rows.fids[places], key))[:count]]
    return first


def row_sort_key(row: InspectedRow, order: RowOrder) -> tuple[float, int]:
    """Return a sort key that orders rows from different shards or files as top_row_indexes() does."""
    first = float(row.last_seen_s or 0) if order == "seen" else math.hypot(*row.weights)
    return -first, row.fid
