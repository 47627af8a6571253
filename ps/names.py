"""Names of ids: the texts that fids were made of, kept in tables of their own beside the rows.

Unless its slot has a ttl here, a name is there exactly as long as the row of its id: it comes at the first push after the row did, and
goes with it, whether the row expires or is evicted. Being rows of a table, names are in blocks, bases and
standbys, and go where their bucket goes, without a format of their own (ADR 0024).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ps.block.block import TableDelta
from trilith.ps.features import BESIDE_WEIGHTS, NAME_TABLES, NAMES
from trilith.ps.initializers import Initializer
from trilith.ps.name_codec import NAME_WIDTHS
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import DEFAULT_CAPACITY_ROWS, SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import U64, Bool
    from trilith.ps.messages import RowGradients
    from trilith.ps.table.table import Table

_SLOT_BITS = np.uint64(48)


def names_tables(
    slots: Collection[int], ttl_s: Mapping[int, int | None] | None = None
) -> tuple[TableSpec, ...]:
    """Return the tables that keep the names of ids in these slots.

    ttl_s: by slot, how long a name stays after it last came, if not as long as its row: a row lives on in the histories that have it.
    """
    policies = tuple(SlotPolicy(slot, (ttl_s or {}).get(slot)) for slot in sorted(slots))
    first = TableSpec(NAMES, NAME_WIDTHS[NAMES], Sgd(learning_rate=1.0), Initializer(), policies)
    # Each reserves as much address space as the first.
    floats = DEFAULT_CAPACITY_ROWS * first.width
    return first, *(
        replace(first, name=name, width=width, capacity_rows=floats // width, on_full="evict")
        for name, width in NAME_WIDTHS.items()
        if name != NAMES
    )


class IdNames:
    """Keeps the table of names in step with the tables whose ids it names; part of one shard."""

    def __init__(self, tables: Mapping[str, Table]) -> None:
        """tables: of the shard, by name, that of names among them."""
        self._names = {name: tables[name] for name in NAME_TABLES if name in tables}
        self._expiring = [one.slot for one in tables[NAMES].spec.slots if one.ttl_s is not None]
        self._rows: list[tuple[np.uint64, Table]] = []
        for policy in tables[NAMES].spec.slots:
            for name, table in sorted(tables.items()):
                if name not in BESIDE_WEIGHTS and any(
                    one.slot == policy.slot for one in table.spec.slots
                ):
                    self._rows.append((np.uint64(policy.slot), table))

    def note(self, pushed: Mapping[str, RowGradients], now_s: int) -> None:
        """Keep the names of ids that have a row and no name yet, or one that would expire. pushed: rows by table, of any tables."""
        for name, table in self._names.items():
            if name not in pushed:
                continue
            names = pushed[name]
            new = self._has_row(names.fids)
            known = names.fids[new]
            new[new] = ~table.contains(known) | np.isin(known >> _SLOT_BITS, self._expiring)
            fids = names.fids[new]
            if fids.size:
                nothing = np.empty((fids.size, 0), dtype=np.float32)
                seen_s = np.full(fids.size, now_s, dtype=np.uint32)
                table.upsert(fids, names.grads[new], nothing, seen_s)

    def drop_removed(self) -> None:
        """Remove the names of ids whose rows have gone in this epoch, so that its block says both."""
        for table in {id(table): table for _, table in self._rows}.values():
            gone = table.removed_fids()
            if gone.size:
                gone = np.unique(gone[~self._has_row(gone)])
                for names in self._names.values():
                    names.remove(gone)

    def of_rows(self, tables: Mapping[str, TableDelta]) -> dict[str, TableDelta]:
        """Return a shard's tables without the names of overdue rows, and without empty tables of long names."""
        found = dict(tables)
        for name in self._names:
            names = found.pop(name)
            there = self._has_row(names.fids)
            kept: dict[str, Any] = {
                column: getattr(names, column)[there]
                for column in ("fids", "last_seen_s", "weights", "state")
            }
            if name == NAMES or there.any():
                found[name] = TableDelta(removed=names.removed, **kept)
        return found

    def _has_row(self, fids: U64) -> Bool:
        slots = fids >> _SLOT_BITS
        there = np.zeros(fids.size, dtype=np.bool_)
        for slot, table in self._rows:
            own = slots == slot
            if own.any():
                there[own] = table.contains(fids[own])
        return there
