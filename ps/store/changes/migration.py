"""Migrate the state tables of releases up to 499ec90, whose rows had no event sort keys (ps.state.event_order).

Sort keys are the last words of a row, and 0 is a valid key, so the migration pads each row with zeros.
Their quantiles get empty sketches, which start from the stored quantiles at the next update.
"""

from __future__ import annotations

from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.merge_rules import LATEST
from trilith.ps.state.counters import WindowedCounters
from trilith.ps.state.legacy import QUANTILES, width_with_sort_keys

if TYPE_CHECKING:
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.description import DenseDescription, TableDescription


def migrate_table(name: str, table: TableDescription) -> TableDescription:
    """Return the description that a stored table has after its migration, if it needs one."""
    # A state table's description has its merge rule in the field `optimizer`.
    counters = WindowedCounters.from_stored(table.optimizer)
    if counters is not None:
        return replace(table, width=counters.width, optimizer=counters.stored_as)

    if table.optimizer == "sgd":  # the stored name of the rule Overwrite
        width = width_with_sort_keys(name, table.width)
        if width > table.width:
            return replace(table, width=width, optimizer=LATEST)
    return table


def migrate_dense_description(name: str, variable: DenseDescription) -> DenseDescription:
    """Return the description that a stored dense variable has after its migration, if it needs one."""
    if (name, variable.optimizer) != (QUANTILES, "running_mean"):
        return variable
    # Imported lazily, because loading its kernels is too slow for offline commands.
    from trilith.ps.optimizers import QuantileSketch

    state_size = QuantileSketch().state_width(prod(variable.shape))
    return replace(variable, optimizer=QuantileSketch.name, state_size=state_size)


def pad_rows(rows: TableDelta, width: int) -> TableDelta:
    """Pad rows with zeros to `width`, or return `rows` itself if they are wide enough."""
    missing = width - rows.weights.shape[1]
    if missing <= 0:
        return rows
    return replace(rows, weights=np.pad(rows.weights, ((0, 0), (0, missing))))
