"""Migrate the tables of releases up to 499ec90, whose rows had no event orders (ps.event_order).

Orders are the last words of a row, and 0 places an event at the start of its tick. Padding a row with zeros therefore keeps
its contents and their order.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.counted_ids import counts_end
from trilith.ps.event_order import LATEST, ordered_width
from trilith.ps.features import LIVE, STATISTICS

if TYPE_CHECKING:
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.description import TableDescription


def migrated(name: str, table: TableDescription) -> TableDescription:
    """Return the description that a stored table has after its migration; `table` itself if it needs none."""
    if name == STATISTICS:
        is_old, optimizer = table.width == counts_end(table.optimizer), table.optimizer
    else:
        is_old, optimizer = name in LIVE and table.optimizer == "sgd", LATEST
    if not is_old:
        return table
    return replace(table, width=ordered_width(name, table.width), optimizer=optimizer)


def padded(rows: TableDelta, width: int) -> TableDelta:
    """Return rows with zeros appended up to a width; `rows` itself if they are as wide."""
    missing = width - rows.weights.shape[1]
    if missing <= 0:
        return rows
    return replace(rows, weights=np.pad(rows.weights, ((0, 0), (0, missing))))
