"""Transfer: what a new model takes over of a checkpoint of another model.

Weights go over feature by feature, and the optimizer's state with them where the optimizer is the same. What does
not fit begins afresh, and is named. Nothing that belongs to the other model's stream goes over: positions, clocks,
counts of admission filters.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.ps.block.block import DenseDelta
from trilith.ps.features import (
    feature_differences,
    named_settings,
    renamed_features,
)
from trilith.ps.state.names import name_tables_in
from trilith.ps.store.dense_fit import PartNames, can_fit
from trilith.ps.store.description import describe
from trilith.ps.store.differences import rows_reset
from trilith.ps.store.reset_filter import ResetFilter, filter_for

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ps.block.block import Block, TableDelta
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.manifest import Manifest


@dataclass(frozen=True, slots=True)
class Misfits:
    """What of a stored model a job cannot take over, by name (as in ps.store.description), and why.

    left_out: features that the job does not have. afresh: what the job has and the store cannot give. new_state:
    tables and dense variables whose weights fit, under another optimizer. changed: slots kept or admitted otherwise
    than before, whose rows go over all the same.
    """

    left_out: tuple[str, ...] = ()
    afresh: Mapping[str, str] = field(default_factory=dict)
    new_state: Mapping[str, str] = field(default_factory=dict)
    changed: tuple[str, ...] = ()

    @property
    def reset(self) -> frozenset[str]:
        """The names of which nothing goes over."""
        return frozenset(self.left_out) | self.afresh.keys()

    def told(self) -> list[str]:
        """A line for each kind, in words."""
        lines = [f"begins afresh: {name}: {how}" for name, how in sorted(self.afresh.items())]
        lines += [
            f"optimizer state begins afresh: {name}: {how}"
            for name, how in sorted(self.new_state.items())
        ]
        if self.left_out:
            lines.append(f"left out, as the job does not have it: {', '.join(self.left_out)}")
        return [*lines, *self.changed]


def misfits(stored: ModelDescription, job: ModelDescription, reset: Collection[str]) -> Misfits:
    """What does not fit, besides what is reset already.

    job: with its features in the slots that the store has for them.
    """
    afresh: dict[str, str] = {}
    left_out: list[str] = []
    if stored.features is not None and job.features is not None:
        afresh |= feature_differences(stored.features, job.features, reset)
        in_job = {one.name for one in job.features if one.in_use}
        in_job |= set(renamed_features(stored.features, job.features).values())
        rows = {one.rows for one in job.features if one.in_use}
        left_out += [
            one.name
            for one in stored.features
            if one.name not in in_job and (one.rows is None or one.rows not in rows)
        ]
    for name, table in stored.tables.items():
        if name in stored.state_tables:
            continue
        now = job.tables.get(name)
        if now is None:
            left_out.append(name)
        elif now.width != table.width:
            afresh[name] = f"a row has {now.width} weights in the job, {table.width} in the store"
        else:
            gone = rows_reset(stored, {*left_out, *afresh, *reset})
            left_out += [
                f"{name}.{slot}"
                for slot in sorted(table.slots.keys() - now.slots.keys())
                if f"{name}.{slot}" not in gone
            ]
    names = PartNames(stored.features, job.features, {*reset, *left_out, *afresh})
    for name, variable in stored.dense.items():
        if name not in job.dense:
            left_out.append(name)
        elif not can_fit(variable, job.dense[name], names):
            shapes = (
                f"{list(job.dense[name].shape)} in the job, {list(variable.shape)} in the store"
            )
            afresh[name] = f"its inputs are others, or its shape is: {shapes}"
    done = {*reset, *left_out, *afresh}
    return Misfits(
        tuple(name for name in dict.fromkeys(left_out) if name not in reset),
        {name: how for name, how in afresh.items() if name not in reset},
        _with_new_state(stored, job, done),
        _changed_slots(stored, job, rows_reset(stored, done)),
    )


def _with_new_state(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> dict[str, str]:
    pairs = {
        name: (one.optimizer, of[name].optimizer)
        for before, of in ((stored.tables, job.tables), (stored.dense, job.dense))
        for name, one in before.items()
        if name in of and name not in reset and name not in stored.state_tables
    }
    return {
        name: f"it is learned by {now} in the job, by {before} in the store"
        for name, (before, now) in pairs.items()
        if before != now
    }


def _changed_slots(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> tuple[str, ...]:
    return tuple(
        f"other settings for {named_settings(job.features, name, slot, job.tables[name].slots[slot])}"
        f"; {settings} before"
        for name, table in sorted(stored.tables.items())
        if name in job.tables and name not in stored.state_tables and name not in reset
        for slot, settings in sorted(table.slots.items())
        if f"{name}.{slot}" not in reset and job.tables[name].slots.get(slot, settings) != settings
    )


class TransferFilter(ResetFilter):
    """Blocks of a checkpoint as a new model begins with them. specs: of all its shards."""

    def __init__(
        self, manifest: Manifest, specs: Sequence[ShardSpec], reset: Collection[str]
    ) -> None:
        super().__init__(sliced={one.name for one in specs[0].dense if one.held is not None})
        self._kept = filter_for(manifest, specs, reset)
        self._model = specs[0].model
        state = manifest.description.state_tables
        self._left_out = state.difference(name_tables_in(state))
        renewed = misfits(manifest.description, describe(specs), reset).new_state
        self._optimizers: dict[str, Optimizer] = {}
        for spec in specs:
            self._optimizers |= {t.name: t.optimizer for t in spec.tables if t.name in renewed}
            self._optimizers |= {d.name: d.optimizer for d in spec.dense if d.name in renewed}

    def __contains__(self, name: object) -> bool:
        """Return whether a table or variable is left out. State belongs to the other stream, except names."""
        return name in self._left_out or name in self._kept

    def shape(self, table: str, width: int, state_width: int) -> tuple[int, int]:
        optimizer = self._optimizers.get(table)
        return width, state_width if optimizer is None else optimizer.state_width(width)

    def rows(self, table: str, rows: TableDelta) -> TableDelta:
        kept, optimizer = self._kept.rows(table, rows), self._optimizers.get(table)
        if optimizer is None:
            return kept
        # Imported here: its kernels take longer to import than an offline command may take in all.
        from trilith.ps.optimizers.begun_state import begun_state

        return replace(kept, state=begun_state(optimizer, kept.weights))

    def block(self, block: Block) -> Block:
        """Without what belongs to the stream that the other model learned from."""
        dense = {name: self._renewed(name, value) for name, value in block.dense.items()}
        kept = self._kept.block(replace(block, dense=dense, tables={}))
        return replace(
            kept,
            model=self._model,
            tables={n: self.rows(n, rows) for n, rows in block.tables.items() if n not in self},
            event_ts_us=0,
            ingest_us=None,
            filters={},
            tallies={},
            owners={},
            positions={},
            pushes_applied=0,
            pushes_repeated=0,
        )

    def _renewed(self, name: str, value: DenseDelta) -> DenseDelta:
        optimizer = self._optimizers.get(name)
        if optimizer is None:
            return value
        from trilith.ps.optimizers.begun_state import begun_state

        return DenseDelta(value.weights, begun_state(optimizer, value.weights.reshape(1, -1))[0])
