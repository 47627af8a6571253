"""Keep the tables of a shard within their capacities and a memory limit (docs/design/tables.md#memory-limit)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from trilith.ps.kernels.index import NEXT_ROW
from trilith.ps.merge_rules import AttachToEmbedding, MergeRule
from trilith.ps.table.eviction import Evictor
from trilith.ps.table.memory import row_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.table.table import Table

# In a full shard, a small table may still grow to this share of the limit.
_SMALL_TABLE_SHARE = 0.01
# A shard is also full if a table has used this share of its address space. The rest is for the last push.
_USABLE_ADDRESS_SHARE = 0.9


class MemoryBudget:
    """The memory limit for a shard's rows. Once it is reached, each table keeps the size that it has.

    A table does so either by evicting rows after a push, or by being *closed*, so that it refuses new IDs. A table that
    exceeds a capacity of its own also evicts after the push.

    limit_bytes: The limit, or None for no limit.
    evicts: Whether all tables evict. Otherwise only those do that are not served, or whose spec asks for it.
    """

    def __init__(self, tables: Iterable[Table], limit_bytes: int | None, *, evicts: bool) -> None:
        self.evicts = evicts
        self._row_bytes = {table: row_bytes(table.spec) for table in tables}
        # The rows that each table without a strict capacity may use of its address space.
        self._addressable_rows = {
            table: _USABLE_ADDRESS_SHARE * table.rows.capacity_rows
            for table in self._row_bytes
            if table.spec.strict_capacity_rows is None
        }
        self._is_full = False
        # The row limits of the tables that refuse new IDs. It is empty until the shard is full.
        self._closing_rows: dict[Table, int] = {}

        self._evictors: dict[Table, Evictor] = {}
        for table in self._row_bytes:
            capacity_rows = _evicting_capacity_rows(table)
            if capacity_rows < math.inf:
                self._evictors[table] = Evictor(table, capacity_rows)

        self.limit_bytes: int | None = None
        if limit_bytes is not None:
            self.set_limit(limit_bytes)

    def set_limit(self, limit_bytes: int) -> None:
        """Set the memory limit of a shard that has none."""
        self.limit_bytes = limit_bytes
        # An evictor also tracks the age of the rows, so it must start before the shard is full.
        for table in self._row_bytes:
            if self._evicts_when_full(table) and table not in self._evictors:
                self._evictors[table] = Evictor(table, max_rows=math.inf)

    @property
    def used_fraction(self) -> float:
        """The share of the limit in use. Freed rows count, because only their own table can reuse them.

        If a table without a strict capacity has used a larger share of its address space, that share counts instead.
        """
        if self.limit_bytes is None:
            return 0.0

        used_bytes = 0
        for table, bytes_per_row in self._row_bytes.items():
            used_bytes += table.rows.counters[NEXT_ROW] * bytes_per_row

        fraction = used_bytes / self.limit_bytes
        for table, addressable_rows in self._addressable_rows.items():
            fraction = max(fraction, table.rows.counters[NEXT_ROW] / addressable_rows)
        return fraction

    def before_push(self) -> None:
        """Decide which tables refuse the new IDs of the next push."""
        if self.limit_bytes and not self._is_full and self.used_fraction >= 1:
            self._freeze_table_sizes(self.limit_bytes)
        for table, max_rows in self._closing_rows.items():
            table.rows.is_closed = len(table) >= max_rows
        for evictor in self._evictors.values():
            evictor.before_push()

    def after_push(self) -> None:
        """Evict the rows that exceed a limit."""
        for evictor in self._evictors.values():
            evictor.after_push()

    def _freeze_table_sizes(self, limit_bytes: int) -> None:
        """Limit each table to its current size, or to the allowance of a small table."""
        self._is_full = True
        for table, bytes_per_row in self._row_bytes.items():
            # The original strings of IDs are removed with their embeddings, so they need no limit.
            if isinstance(table.spec.rule, AttachToEmbedding):
                continue
            possible_rows = min(limit_bytes / bytes_per_row, table.rows.capacity_rows)
            allowance = int(_SMALL_TABLE_SHARE * possible_rows)
            max_rows = max(table.rows.used_rows, allowance)

            if self._evicts_when_full(table):
                evictor = self._evictors[table]
                evictor.max_rows = min(evictor.max_rows, max_rows)
            else:
                self._closing_rows[table] = max_rows

    def _evicts_when_full(self, table: Table) -> bool:
        if isinstance(table.spec.rule, AttachToEmbedding):
            return False
        # Deduplication, whose table is not served, needs the newest events.
        return self.evicts or not table.spec.is_served or table.spec.on_full == "evict"


def _evicting_capacity_rows(table: Table) -> float:
    """Return the number of rows beyond which a table evicts even if memory is free, or infinity."""
    spec = table.spec
    addressable_rows = _USABLE_ADDRESS_SHARE * table.rows.capacity_rows
    if isinstance(spec.rule, MergeRule) and spec.rule.row_limit is not None:
        return min(spec.rule.row_limit, addressable_rows)
    if spec.on_full == "evict":
        return min(spec.capacity_rows or math.inf, addressable_rows)
    return math.inf
