"""Validate a loop's gradients and rows, and turn them into steps. A step that passes is one that every shard accepts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShapeError, SpecError, UnknownTableError
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.gradients import check_gradient, check_row_values
from trilith.ps.loop import LoopStep, Position
from trilith.ps.messages import StateUpdate
from trilith.ps.state.names import encode_names
from trilith.ps.table.checks import PushedWidths, check_gradients

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.cluster.coordinator.loop.reports import TableInfo, TablesSchema
    from trilith.model.batch import IdTexts
    from trilith.ps.messages import RowGradients
    from trilith.ps.optimizers import Optimizer

# The writer gives a step its position.
_UNPLACED = Position(0, 0)
_US_PER_S = 1_000_000
# Rows store their time in 32 bits.
_LAST_SECOND = (1 << 32) - 1
# A stream may pause for weeks. A gap of a year comes from a wrong year, a placeholder date or another origin of time.
_LONGEST_GAP_S = 365 * 86_400


class StepBuilder:
    """Builds the steps for one job's tables. Its methods raise SpecError, ShapeError or NonFiniteGradientError."""

    def __init__(self, schema: TablesSchema) -> None:
        self._tables = {table.name: table for table in schema.tables}
        self._expiring = {feature.table for feature in schema.features if feature.ttl_s}
        self._named_slots = [feature.slot for feature in schema.features if feature.keeps_names]
        # The settings of each table's latest step, or else the job's.
        self._latest_optimizers = {table.name: table.optimizer for table in schema.tables}

    def table(self, name: str) -> TableInfo:
        if name not in self._tables:
            raise UnknownTableError(name, sorted(self._tables))
        return self._tables[name]

    def training_step(
        self,
        gradients: Mapping[str, RowGradients],
        optimizers: Mapping[str, Optimizer],
        time_s: float | None,
        names: IdTexts | None,
        examples: int,
    ) -> LoopStep:
        if examples < 0:
            raise SpecError(f"the number of examples is {examples}; pass 0 or more")
        used = {}
        for name, part in gradients.items():
            table = self.table(name)
            check_gradients(PushedWidths(name, table.dim, None, ()), part)
            check_row_values(name, part)
            used[name] = _checked_optimizer(table, optimizers.get(name, table.optimizer))

        step = LoopStep(
            _UNPLACED,
            self._event_ts_us(gradients, time_s),
            examples=examples,
            rows=dict(gradients),
            optimizers=used,
            state=self._name_updates(names),
        )
        self._latest_optimizers |= used
        return step

    def assigning_step(
        self,
        rows: Mapping[str, tuple[U64, F32]],
        optimizers: Mapping[str, Optimizer],
        time_s: float | None,
        names: IdTexts | None,
    ) -> LoopStep:
        assigned = {}
        used = {}
        for name, (fids, weights) in rows.items():
            table = self.table(name)
            _check_rows(table, fids, weights)
            check_gradient(f"the assigned rows of table {name!r}", weights)
            assigned[name] = StateUpdate(fids.copy(), weights.copy())
            optimizer = optimizers.get(name, self._latest_optimizers[name])
            used[name] = _checked_optimizer(table, optimizer)

        return LoopStep(
            _UNPLACED,
            self._event_ts_us(rows, time_s),
            optimizers=used,
            assigned=assigned,
            state=self._name_updates(names),
        )

    def check_time_gap(self, step: LoopStep, latest_us: int) -> None:
        """Raise SpecError if a step is so far after the tables' latest event time that its time must be wrong."""
        latest_s = latest_us // _US_PER_S
        time_s = step.event_ts_us // _US_PER_S
        if self._expiring and latest_s and time_s - latest_s >= _LONGEST_GAP_S:
            raise SpecError(
                f"the time of the tables would jump from {latest_s} to {time_s}, which is over a year "
                "and would expire their embeddings; correct the times of the batches"
            )

    def _event_ts_us(self, tables: Iterable[str], time_s: float | None) -> int:
        if time_s is None and (expiring := self._expiring.intersection(tables)):
            raise SpecError(
                f"table {min(expiring)!r} has a feature with a ttl, but the step has no time; give each "
                "batch its event time with set_time(seconds), or remove the ttl from the job file"
            )
        return whole_seconds(time_s) * _US_PER_S

    def _name_updates(self, names: IdTexts | None) -> dict[str, StateUpdate]:
        """Return the updates that store the names of those IDs whose features keep them."""
        if names is None:
            return {}
        _check_fids("the names", names.fids)
        if names.texts.shape != names.fids.shape:
            raise ShapeError("the names need one string for each feature ID")
        is_kept = np.isin(names.fids >> np.uint64(IDENTITY_BITS), self._named_slots)
        if not is_kept.any():
            return {}
        encoded = encode_names(names.fids[is_kept], names.texts[is_kept])
        return {table: StateUpdate(*rows) for table, rows in encoded.items()}


def whole_seconds(time_s: float | None) -> int:
    """Return an event time as the shards take it. None becomes 0, which leaves their time as it is."""
    if time_s is not None and not 0 <= time_s <= _LAST_SECOND:
        raise SpecError(f"the time is {time_s}; pass seconds between 0 and {_LAST_SECOND:,}")
    return int(time_s or 0)


def _checked_optimizer(table: TableInfo, optimizer: Optimizer) -> Optimizer:
    if optimizer.kind != table.optimizer.kind:
        raise SpecError(
            f"the loop trains table {table.name!r} with {optimizer.name}, but the job keeps the state "
            f"of {table.optimizer.name} for it; set tables.{table.name}.optimizer.kind to "
            f"{optimizer.name} in the job file, or use {table.optimizer.name} in the loop"
        )
    return optimizer


def _check_fids(owner: str, fids: U64) -> None:
    if fids.dtype != np.uint64 or fids.ndim != 1:
        raise ShapeError(f"{owner}: feature IDs must be uint64[n]")


def _check_rows(table: TableInfo, fids: U64, weights: F32) -> None:
    _check_fids(f"table {table.name!r}", fids)
    if weights.shape != (fids.size, table.dim) or weights.dtype != np.float32:
        raise ShapeError(
            f"table {table.name!r}: the weights of {fids.size} feature IDs must be "
            f"float32[{fids.size}, {table.dim}], not {weights.dtype}{list(weights.shape)}"
        )
