"""Which rows of a slot are shown first: those seen last, or those that weigh most."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Literal

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.status import InspectedRow

# weight: by the length of a row's weights, which is the size of the only weight in logistic regression.
RowOrder = Literal["seen", "weight"]


def first_rows(rows: TableDelta, places: I64, order: RowOrder, count: int) -> I64:
    """The first `count` of the rows at int64[k] places. Ties go by fid, so that the answer is fixed."""
    if order == "seen":
        key = -rows.last_seen_s[places].astype(np.int64)
    else:
        key = -np.linalg.norm(rows.weights[places].astype(np.float64), axis=1)
    first: I64 = places[np.lexsort((rows.fids[places], key))[:count]]
    return first


def order_key(row: InspectedRow, order: RowOrder) -> tuple[float, int]:
    """Sorts rows of several shards, or of several parts of a store, as first_rows() does."""
    first = float(row.last_seen_s or 0) if order == "seen" else math.hypot(*row.weights)
    return -first, row.fid
