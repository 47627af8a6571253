"""Convert a checkpoint's dense variables and rows to a job's labels, as ps.store.changes.label_plan describes.

`sources` gives the stored index of each of the job's labels or columns, or None for a new one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.labels import STATISTICS_PER_LABEL
from trilith.ps.optimizers import SplitAdaGrad
from trilith.ps.optimizers.initial_state import initial_state

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.ps.block.block import DenseDelta, TableDelta
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.changes.label_plan import LabelPlan, Sources

# A single binary label has only a count and a mean. Unlike the mean of one of several labels, its mean includes a
# prior of one label with this value.
_BASE_RATE_SHAPE = (2,)
_PRIOR_LABEL = 0.5


class LabelFit:
    """A converter that applies a label plan for some shards of a job."""

    def __init__(self, plan: LabelPlan, specs: Sequence[ShardSpec]) -> None:
        self.plan = plan
        self._dense = {variable.name: variable for spec in specs for variable in spec.dense}
        self._tables = {table.name: table for table in specs[0].tables}

    def convert_dense(self, stored: Mapping[str, DenseDelta]) -> dict[str, DenseDelta]:
        """Return whole dense variables under the job's names. Those of new labels are left out."""
        dense = {name: value for name, value in stored.items() if name not in self.plan.replaced}
        for name, moved in self.plan.variables.items():
            if moved.source in stored and name in self._dense:
                dense[name] = self._convert_variable(name, stored[moved.source])
        return dense

    def convert_rows(self, table: str, rows: TableDelta) -> TableDelta:
        """Return rows with the job's columns. The columns of new labels are zero."""
        moved = self.plan.tables.get(table)
        if moved is None:
            return rows

        width = len(moved.sources)
        weights = np.zeros((len(rows.weights), width), np.float32)
        _copy_columns(rows.weights, weights, moved.sources)
        has_optimizer_state = rows.state.shape[1] > 0
        if not has_optimizer_state:
            return replace(rows, weights=weights)

        # All columns start with fresh state. The kept ones then get their stored state, if the optimizer is the same.
        optimizer = self._tables[table].optimizer
        state = initial_state(optimizer, weights, are_trained=True)
        if optimizer.name != moved.stored.optimizer:
            return replace(rows, weights=weights, state=state)

        if isinstance(optimizer, SplitAdaGrad):
            # The state has one value per linear weight, and then one for the vector.
            _copy_columns(rows.state, state, moved.sources[: optimizer.linear_weights])
            state[:, -1] = rows.state[:, -1]
        else:
            # The state consists of blocks with one value per weight, and then the values of the whole row.
            blocks = optimizer.state_per_weight
            for block in range(blocks):
                stored_block = rows.state[:, block * moved.stored.width :]
                _copy_columns(stored_block, state[:, block * width :], moved.sources)
            state[:, blocks * width :] = rows.state[:, blocks * moved.stored.width :]
        return replace(rows, weights=weights, state=state)

    def _convert_variable(self, name: str, value: DenseDelta) -> DenseDelta:
        spec = self._dense[name]
        stored = self.plan.variables[name].stored

        if name == self.plan.statistics:
            weights = _move_statistics(value.weights, self.plan.sources, spec.shape)
            return replace(value, weights=weights)

        if spec.optimizer.name != stored.optimizer:
            [state] = initial_state(spec.optimizer, value.weights.reshape(1, -1), are_trained=True)
            return replace(value, state=state)
        return value


def _copy_columns(stored: F32, out: F32, sources: Sources) -> None:
    """Copy column sources[i] of `stored` to column i of `out`, unless that source is None."""
    kept = {column: source for column, source in enumerate(sources) if source is not None}
    out[:, list(kept)] = stored[:, list(kept.values())]


def _move_statistics(stored: F32, sources: Sources, shape: tuple[int, ...]) -> F32:
    """Return the running statistics of the job's labels. A new label has a count of zero.

    Each label has a row of STATISTICS_PER_LABEL values, which starts with its count and mean. A single binary label
    instead stores its count and rate = (count * mean + _PRIOR_LABEL) / (count + 1), which is converted from and to such
    a row.
    """
    if stored.shape == _BASE_RATE_SHAPE:
        count, rate = stored.tolist()
        mean = (rate * (count + 1) - _PRIOR_LABEL) / count if count else 0.0
        stored = np.array([count, np.clip(mean, 0, 1), 0], np.float32)

    rows = np.zeros((len(sources), STATISTICS_PER_LABEL), np.float32)
    stored_rows = stored.reshape(-1, STATISTICS_PER_LABEL)
    _copy_columns(stored_rows.T, rows.T, sources)  # transposed, each label is a column

    if shape == _BASE_RATE_SHAPE:
        count, mean, _ = rows[0].tolist()
        rate = (count * mean + _PRIOR_LABEL) / (count + 1) if count else 0.0
        return np.array([count, rate], np.float32)
    return rows.reshape(shape)
