"""Reset filter: what a job that changed takes over of a checkpoint's blocks.

Tables, slots and dense variables that it resets are removed; dense variables that it has in another form
are fitted (ps.store.dense_fit) and sliced again (ps.dense_slices). Tables of earlier releases are migrated (ps.store.migration).
Names are TABLE, TABLE.SLOT, or a dense variable's, as in
ps.store.description.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense_slices import join_deltas, name_of, split_deltas
from trilith.ps.state.names import name_tables_in
from trilith.ps.store.dense_fit import DenseFit, PartNames
from trilith.ps.store.differences import names_dropped, rows_reset
from trilith.ps.store.migration import migrated, padded
from trilith.ps.store.rows import pick

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ps.block.block import Block, TableDelta
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.manifest import Manifest

_SLOT_SHIFT = np.uint64(48)


class ResetFilter:
    """Removes the named tables, slots and dense variables, and fits the other dense variables."""

    def __init__(
        self,
        names: Collection[str] = (),
        fit: DenseFit | None = None,
        *,
        sliced: Collection[str] | None = None,
        reslices: bool = False,
        widths: Mapping[str, int] | None = None,
    ) -> None:
        """Create a filter.

        sliced: the dense variables that the job slices; None: those that the checkpoint slices.
        reslices: whether weights move between shards even if their number stays. Then a shard's own blocks do not
            contain its dense variables; use headers() for them.
        widths: the new width of each table that is migrated.
        """
        self._names = frozenset(names)
        self._fit = fit
        self._widths = widths or {}
        self._sliced = sliced
        self.reslices = reslices
        self._slots: dict[str, list[int]] = {}
        for name in sorted(self._names):
            table, _, slot = name.rpartition(".")
            if table and slot.isdecimal() and int(slot) < 1 << 16:
                self._slots.setdefault(table, []).append(int(slot))

    def __contains__(self, name: object) -> bool:
        """Whether a whole table or dense variable is reset."""
        return name in self._names

    @property
    def changes_anything(self) -> bool:
        """Whether a block may differ from what is taken over of it."""
        is_fitted = self._fit is not None and bool(self._fit.changed)
        return bool(self._names or self._widths) or is_fitted or self.reslices

    def shape(self, table: str, width: int, state_width: int) -> tuple[int, int]:
        """Weights and floats of state that a row of a table has in rows()."""
        return self._widths.get(table, width), state_width

    def rows(self, table: str, rows: TableDelta) -> TableDelta:
        """A table's rows and removals without reset slots; `rows` itself if nothing changes."""
        rows = padded(rows, self._widths.get(table, 0))
        slots = self._slots.get(table)
        if slots is None:
            return rows
        kept, removed = (
            ~np.isin(fids >> _SLOT_SHIFT, np.array(slots, dtype=np.uint64))
            for fids in (rows.fids, rows.removed)
        )
        return rows if kept.all() and removed.all() else pick(rows, kept, removed)

    def block(self, block: Block) -> Block:
        """The block without what is reset. Admission filters keep their counts of reset slots."""
        if not self.changes_anything:
            return block
        return replace(
            block,
            tables={n: self.rows(n, rows) for n, rows in block.tables.items() if n not in self},
            dense={
                n: value if self._fit is None else self._fit(n, value)
                for n, value in block.dense.items()
                if name_of(n) not in self
            },
            filters={n: lines for n, lines in block.filters.items() if n not in self},
            tallies={n: tally for n, tally in block.tallies.items() if n not in self},
        )

    def headers(self, stored: Sequence[Block], manifest: Manifest, shards: int) -> list[Block]:
        """Apply block() to the headers of all shards of a checkpoint, and slice their variables for `shards` shards.

        The first header of the result has all dense variables and slices; ps.buckets.dense_owner() assigns them.
        """
        if not stored:
            return []
        sliced = _sliced_in(manifest.description) if self._sliced is None else self._sliced
        whole = join_deltas({key: one for header in stored for key, one in header.dense.items()})
        first = self.block(replace(stored[0], dense=whole))
        return [
            replace(first, dense=split_deltas(first.dense, sliced, shards)),
            *(self.block(replace(header, dense={})) for header in stored[1:]),
        ]


NO_RESET = ResetFilter()


def filter_for(
    manifest: Manifest, specs: Sequence[ShardSpec], reset: Collection[str] = ()
) -> ResetFilter:
    """What shards of these specs take over of a checkpoint.

    specs: of any of the job's shards. reset: as in ps.store.description.differences().
    """
    stored = manifest.description
    if not specs:
        return ResetFilter(rows_reset(stored, reset))
    names = PartNames(stored.features, specs[0].features, reset)
    dropped = rows_reset(stored, reset)
    kept = {
        one.slot for table in specs[0].tables if name_tables_in([table.name]) for one in table.slots
    }
    dropped |= names_dropped(stored, dropped, kept)
    if not kept:
        dropped |= {*name_tables_in(stored.tables)}
    fit = DenseFit(stored, specs, names)
    before = _sliced_in(stored)
    now = {one.name for spec in specs for one in spec.dense if one.held is not None}
    moved = ((before ^ now) | (before & fit.changed)) & (stored.dense.keys() - dropped)
    reslices = len(manifest.shards) > 1 and bool(moved)
    widths = {
        name: new.width
        for name, table in stored.tables.items()
        if (new := migrated(name, table)).width != table.width
    }
    return ResetFilter(dropped, fit, sliced=now, reslices=reslices, widths=widths)


def _sliced_in(description: ModelDescription) -> set[str]:
    return {name for name, variable in description.dense.items() if variable.sliced}


def resettable(description: ModelDescription) -> set[str]:
    """The names of every feature, table, slot and dense variable of a model."""
    slots = {f"{name}.{slot}" for name, table in description.tables.items() for slot in table.slots}
    features = {one.name for one in description.features or ()}
    return {*features, *description.tables, *slots, *description.dense}
