"""Convert a checkpoint's contents for a job whose configuration has changed.

Tables, features (TABLE.SLOT) and dense variables that the user resets are dropped. Other dense variables are
adapted (ps.store.changes.dense_fit) and split again across shards (ps.dense.slices). The rows of migrated tables
are padded. Before dense variables are adapted, they and the rows follow their labels (ps.store.changes.label_plan).

A *header* is a block with all of a shard's state except its rows. A *sliced* variable is a large dense variable of which
each shard holds a slice. A *renewed* table keeps its IDs, but gets initial weights and optimizer state.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.migrations.state_tables import pad_rows
from trilith.ps.dense.slices import join_deltas, split_deltas, variable_name
from trilith.ps.features import feature_differences
from trilith.ps.state.names import filter_name_tables
from trilith.ps.store.changes.compatibility import (
    dropped_raw_id_slots,
    dropped_regressions,
    expand_reset_names,
    scorer_tables,
)
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.changes.label_plan import plan_labels
from trilith.ps.store.changes.module_change import module_change
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.rows import select_rows

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from trilith.ps.block.block import Block, DenseDelta, TableDelta
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.changes.label_fit import LabelFit
    from trilith.ps.store.changes.label_plan import LabelPlan
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.table.spec import TableSpec

# The top 16 bits of a feature ID are its slot, the number of its feature.
_SLOT_SHIFT = np.uint64(48)
_SLOT_COUNT = 1 << 16


class ResetFilter:
    """A checkpoint filter that drops the named tables, features and dense variables, and adapts the rest."""

    def __init__(
        self,
        names: Collection[str] = (),
        fit: DenseFit | None = None,
        *,
        sliced: Collection[str] | None = None,
        reslices: bool = False,
        widths: Mapping[str, int] | None = None,
        renewed: Iterable[TableSpec] = (),
        seed: int = 0,
        labels: LabelFit | None = None,
        centering: Centering | None = None,
    ) -> None:
        """Create a filter that drops the tables, slots and dense variables in `names`.

        fit: The conversion of dense variables to the job's shapes and inputs.
        sliced: The dense variables that the job splits across shards, by default the same as in the
            checkpoint.
        reslices: Whether a shard's dense variables may depend on those of other stored shards. If so, get them from
            convert_headers(), which sees all shards, instead of from filter_block().
        widths: The new width of each migrated table.
        renewed: The tables that keep their IDs, with the initial rows for `seed`.
        labels: The conversion to the job's labels, if they have changed. It needs `reslices`.
        centering: The conversion for removed features, which precedes all others. It needs `reslices`.
        """
        self._names = frozenset(names)
        self._fit = fit
        self._labels = labels
        self._centering = centering
        self._widths = widths or {}
        self._sliced = sliced
        self._renewed = {table.name: table for table in renewed}
        self._seed = seed
        self.reslices = reslices

        # The reset slots by table, from the names of the form TABLE.SLOT.
        self._slots: dict[str, list[int]] = {}
        for name in sorted(self._names):
            table, _, slot = name.rpartition(".")
            if table and slot.isdecimal() and int(slot) < _SLOT_COUNT:
                self._slots.setdefault(table, []).append(int(slot))

    def __contains__(self, name: object) -> bool:
        """Return whether a whole table or dense variable is reset."""
        return name in self._names

    @property
    def changes_anything(self) -> bool:
        """Whether this filter drops or converts anything when a checkpoint is loaded."""
        adapts_variables = self._fit is not None and bool(self._fit.changed_variables)
        drops_or_converts_rows = bool(self._names or self._widths or self._renewed)
        return drops_or_converts_rows or adapts_variables or self.reslices

    @property
    def converted_variables(self) -> frozenset[str]:
        """The job's dense variables that get the values of a stored variable with another name."""
        moves = self._labels.plan.variables if self._labels else {}
        names = frozenset(name for name, moved in moves.items() if moved.source != name)
        if self._fit:
            names |= self._fit.renamed_variables
        return names - self._names

    def converted_widths(self, table: str, width: int, state_width: int) -> tuple[int, int]:
        """Return the number of weights and of optimizer state values in a table's rows after conversion."""
        if spec := self._renewed.get(table):
            return spec.width, spec.state_width
        if self._labels and (moved := self._labels.plan.tables.get(table)):
            return moved.result.width, moved.result.state_width
        return self._widths.get(table, width), state_width

    def convert(self, table: str, rows: TableDelta) -> TableDelta:
        """Migrate, relabel or renew a table's rows, and drop its reset slots. Return `rows` itself if nothing changes."""
        if self._centering:
            rows = self._centering.convert_rows(table, rows)
        if rows.weights.shape[1] < self._widths.get(table, 0):
            rows = replace(rows, weights=pad_rows(rows.weights, self._widths[table]))
        if self._labels:
            rows = self._labels.convert_rows(table, rows)
        if spec := self._renewed.get(table):
            # Imported lazily, because loading their kernels is too slow for offline commands.
            from trilith.ps.optimizers.initial_state import initial_state
            from trilith.ps.table.table import Table

            # An empty table returns the initial weights for each ID.
            weights = Table(spec, seed=self._seed).pull(rows.fids)
            rows = replace(rows, weights=weights, state=initial_state(spec.optimizer, weights))

        slots = self._slots.get(table)
        if slots is None:
            return rows
        reset_slots = np.array(slots, dtype=np.uint64)
        keeps_row = ~np.isin(rows.fids >> _SLOT_SHIFT, reset_slots)
        keeps_removal = ~np.isin(rows.removed >> _SLOT_SHIFT, reset_slots)
        if keeps_row.all() and keeps_removal.all():
            return rows
        return select_rows(rows, keeps_row, keeps_removal)

    def filter_pieces(
        self, pieces: Iterable[tuple[str, TableDelta]]
    ) -> Iterable[tuple[str, TableDelta]]:
        """Convert (table, rows) pairs, and drop those of reset tables."""
        return ((name, self.convert(name, rows)) for name, rows in pieces if name not in self)

    def filter_block(self, block: Block) -> Block:
        """Return checkpoint data without the tables, features and dense variables that are being reset."""
        if not self.changes_anything:
            return block
        return replace(
            block,
            tables=dict(self.filter_pieces(block.tables.items())),
            dense=self._convert_dense(block.dense),
            filters={n: lines for n, lines in block.filters.items() if n not in self},
            counters={n: counter for n, counter in block.counters.items() if n not in self},
        )

    def _convert_dense(self, stored: Mapping[str, DenseDelta]) -> dict[str, DenseDelta]:
        if self._centering:
            stored = self._centering.convert_dense(stored)
        if self._labels:
            stored = self._labels.convert_dense(stored)
        dense = {key: value for key, value in stored.items() if variable_name(key) not in self}
        return self._fit.convert(dense) if self._fit and dense else dense

    def convert_headers(
        self, stored: Sequence[Block], manifest: Manifest, shards: int
    ) -> list[Block]:
        """Convert the per-shard headers of a checkpoint, splitting large dense variables `shards` ways.

        The result has one header for each stored one, in order. The first holds all dense variables and slices.
        """
        if not stored:
            return []
        sliced = _sliced_variables(manifest.description) if self._sliced is None else self._sliced
        whole = join_deltas(
            {key: delta for header in stored for key, delta in header.dense.items()}
        )
        first = self.filter_block(replace(stored[0], dense=whole))
        return [
            replace(first, dense=split_deltas(first.dense, sliced, shards)),
            *(self.filter_block(replace(header, dense={})) for header in stored[1:]),
        ]


NO_RESET = ResetFilter()


def build_reset_filter(
    manifest: Manifest,
    specs: Sequence[ShardSpec],
    reset: Collection[str] = (),
    *,
    resumes: bool = False,
    centering: Centering | None = None,
) -> ResetFilter:
    """Build the filter that converts a checkpoint for these shards of a job.

    reset: The features, tables, slots (TABLE.SLOT) and dense variables that start empty.
    specs: The shards to convert for. If there are none, the filter only drops the parts in `reset`.
    resumes: Whether the reset tables of a feed's scorer keep the IDs of unchanged features.
    centering: The conversion for removed features, if the review of the change has chosen one.
    """
    stored = manifest.description
    dropped = expand_reset_names(stored, reset)
    if not specs:
        return ResetFilter(dropped)

    job = describe_model(specs)
    # The IDs of a scorer's tables are the recommender's catalog. A reset therefore keeps them, and renews only the
    # weights.
    renewed = scorer_tables(stored, job) & dropped if resumes else set()
    if renewed:
        dropped = (dropped - renewed) | _outdated_slots(stored, job, renewed)
    dropped |= _dropped_id_strings(stored, specs[0], dropped)

    plan = plan_labels(stored, job, reset)
    labels = _label_fit(plan, specs)
    dropped |= dropped_regressions(plan.result, job)

    change = module_change(stored, describe_model(specs[:1]), reset)
    names = PartNames(stored.features, specs[0].features, reset)
    fit = DenseFit(plan.result, specs, names, change)

    # `held` is the slice that a shard holds, or None if the variable is not sliced.
    sliced = {
        variable.name for spec in specs for variable in spec.dense if variable.held is not None
    }
    was_sliced = _sliced_variables(stored)
    starts_or_stops_slicing = was_sliced ^ sliced
    adapted_slices = was_sliced & fit.changed_variables
    resliced = starts_or_stops_slicing | adapted_slices
    kept_variables = stored.dense.keys() - dropped
    moves_between_shards = len(manifest.shards) > 1 and bool(resliced & kept_variables)
    # These conversions may compute a variable from others, which other shards may hold.
    changes_module = change.moves or change.replaced
    needs_all_variables = bool(changes_module or labels or centering or fit.changes_regressions)

    return ResetFilter(
        dropped,
        fit,
        sliced=sliced,
        reslices=moves_between_shards or needs_all_variables,
        widths={name: stored.tables[name].width for name in stored.old_tables},
        renewed=[table for table in specs[0].tables if table.name in renewed],
        seed=specs[0].seed,
        labels=labels,
        centering=centering,
    )


def _outdated_slots(
    stored: ModelDescription, job: ModelDescription, tables: Collection[str]
) -> set[str]:
    """Return the stored slots (TABLE.SLOT) of these tables whose features were removed or changed."""
    features = job.features or ()
    changed = feature_differences(stored.features or (), features)
    # A feature's `reset_name` is its TABLE.SLOT.
    unchanged_slots = {
        feature.reset_name for feature in features if feature.in_use and feature.name not in changed
    }
    slots = {f"{name}.{slot}" for name in tables for slot in stored.tables[name].slots}
    return slots - unchanged_slots


def _dropped_id_strings(
    stored: ModelDescription, spec: ShardSpec, dropped: Collection[str]
) -> frozenset[str]:
    """Return the slots of original ID strings that the job discards, and their tables if it keeps none."""
    name_tables = [table for table in spec.tables if filter_name_tables([table.name])]
    kept_slots = {policy.slot for table in name_tables for policy in table.slots}
    slots = dropped_raw_id_slots(stored, dropped, kept_slots)
    return slots if kept_slots else slots.union(filter_name_tables(stored.tables))


def _label_fit(plan: LabelPlan, specs: Sequence[ShardSpec]) -> LabelFit | None:
    """Return the converter that carries out the plan, or None if the plan changes nothing."""
    if not (plan.variables or plan.replaced or plan.tables):
        return None
    # Imported lazily, because loading its kernels is too slow for offline commands.
    from trilith.ps.store.changes.label_fit import LabelFit

    return LabelFit(plan, specs)


def _sliced_variables(description: ModelDescription) -> set[str]:
    return {name for name, variable in description.dense.items() if variable.sliced}


def resettable_names(description: ModelDescription) -> set[str]:
    """Return the names of all of a model's features, tables, slots and dense variables."""
    slots = {f"{name}.{slot}" for name, table in description.tables.items() for slot in table.slots}
    features = {feature.name for feature in description.features or ()}
    return {*features, *description.tables, *slots, *description.dense}
