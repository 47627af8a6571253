"""Keep the tables of a shard within a memory limit (docs/design/tables.md#memory-limit)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.merge_rules import AttachToEmbedding
from trilith.ps.table.memory import row_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.table.table import Table

# In a full shard, a small table may still grow to this share of the limit.
_SMALL_TABLE = 0.01
# A shard is also full if a table has used this share of its address space. The rest is for the last push.
_USABLE = 0.9


class MemoryBudget:
    """The limit for a shard's rows, or None. Once it is reached, each table keeps the size that it has."""

    def __init__(self, tables: Iterable[Table], limit_bytes: int | None, *, evicts: bool) -> None:
        self.limit_bytes = limit_bytes
        self._evicts = evicts
        self._row_bytes = {table: row_bytes(table.spec) for table in tables}
        self._max_rows: dict[Table, int] = {}
        capped = [t for t in self._row_bytes if getattr(t.spec.rule, "is_capped", False)]
        self._evictable_rows = [
            t.rows for t in self._row_bytes if t in capped or self._may_evict(t)
        ]

    @property
    def used_fraction(self) -> float:
        """The share of the limit in use. Freed rows count, because only their own table can reuse them."""
        if self.limit_bytes is None:
            return 0.0
        total = 0
        addresses = 0.0
        for table, size in self._row_bytes.items():
            total += (used := table.rows.used_rows) * size
            if table.spec.capacity_rows is None:
                addresses = max(addresses, used / (_USABLE * table.rows.capacity_rows))
        return max(total / self.limit_bytes, addresses)

    def before_push(self) -> None:
        """Decide which tables refuse the new IDs of the next push."""
        for rows in self._evictable_rows:
            if rows.unranked:
                rows.stamp_loaded_rows()
            rows.advance_change_stamp()
        if self.limit_bytes and not self._max_rows and self.used_fraction >= 1:
            for table, size in self._row_bytes.items():
                # Names come and go with their embeddings.
                if not isinstance(table.spec.rule, AttachToEmbedding):
                    small = _SMALL_TABLE * min(self.limit_bytes / size, table.rows.capacity_rows)
                    self._max_rows[table] = max(table.rows.used_rows, int(small))
        for table, most in self._max_rows.items():
            table.rows.is_closed = len(table) >= most and not self._may_evict(table)

    def after_push(self) -> None:
        """Evict as many rows as the push has added beyond the limit."""
        for table, most in self._max_rows.items():
            if len(table) > most and self._may_evict(table):
                table.rows.evict(len(table) - most)

    def _may_evict(self, table: Table) -> bool:
        # Deduplication, whose table is not served, needs the newest events.
        return self._evicts or not table.spec.is_served or table.spec.on_full == "evict"
