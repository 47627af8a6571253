"""Keep the tables of a shard within a memory limit (docs/design/tables.md#memory-limit)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.merge_rules import AttachToEmbedding, MergeRule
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

    A table does so either by evicting old rows after a push, or by being *closed*, so that it refuses new IDs.

    limit_bytes: The limit, or None for no limit.
    evicts: Whether all tables evict. Otherwise only those do that are not served, or whose spec asks for it.
    """

    def __init__(self, tables: Iterable[Table], limit_bytes: int | None, *, evicts: bool) -> None:
        self.limit_bytes = limit_bytes
        self._evicts = evicts
        self._row_bytes = {table: row_bytes(table.spec) for table in tables}
        # Each table's row limit. It is empty until the shard is full.
        self._max_rows: dict[Table, int] = {}
        # The row storage of each table that may evict, for this limit or for its own.
        self._evictable_rows = [
            table.rows for table in self._row_bytes if _is_capped(table) or self._may_evict(table)
        ]

    @property
    def used_fraction(self) -> float:
        """The share of the limit in use. Freed rows count, because only their own table can reuse them.

        If a table without a configured capacity has used a larger share of its address space, that share counts instead.
        """
        if self.limit_bytes is None:
            return 0.0

        used_bytes = 0
        address_share = 0.0
        for table, bytes_per_row in self._row_bytes.items():
            used_rows = table.rows.used_rows
            used_bytes += used_rows * bytes_per_row
            if table.spec.capacity_rows is None:
                address_share = max(
                    address_share, used_rows / (_USABLE_ADDRESS_SHARE * table.rows.capacity_rows)
                )
        return max(used_bytes / self.limit_bytes, address_share)

    def before_push(self) -> None:
        """Prepare the rows for eviction, and decide which tables refuse the new IDs of the next push."""
        # Eviction orders rows with equal event times by a stamp. Loaded rows have none yet (`unranked`), and this push
        # needs a higher stamp than the last.
        for rows in self._evictable_rows:
            if rows.unranked:
                rows.stamp_loaded_rows()
            rows.advance_change_stamp()

        if self.limit_bytes and not self._max_rows and self.used_fraction >= 1:
            self._freeze_table_sizes(self.limit_bytes)
        for table, max_rows in self._max_rows.items():
            table.rows.is_closed = len(table) >= max_rows and not self._may_evict(table)

    def _freeze_table_sizes(self, limit_bytes: int) -> None:
        """Limit each table to its current size, or to the allowance of a small table."""
        for table, bytes_per_row in self._row_bytes.items():
            # The original strings of IDs are removed with their embeddings, so they need no limit.
            if isinstance(table.spec.rule, AttachToEmbedding):
                continue
            possible_rows = min(limit_bytes / bytes_per_row, table.rows.capacity_rows)
            allowance = int(_SMALL_TABLE_SHARE * possible_rows)
            self._max_rows[table] = max(table.rows.used_rows, allowance)

    def after_push(self) -> None:
        """Evict as many rows as the push has added beyond the limit."""
        for table, max_rows in self._max_rows.items():
            if len(table) > max_rows and self._may_evict(table):
                table.rows.evict(len(table) - max_rows)

    def _may_evict(self, table: Table) -> bool:
        # Deduplication, whose table is not served, needs the newest events.
        return self._evicts or not table.spec.is_served or table.spec.on_full == "evict"


def _is_capped(table: Table) -> bool:
    """Return whether the table's merge rule evicts rows by itself."""
    rule = table.spec.rule
    return isinstance(rule, MergeRule) and rule.is_capped
