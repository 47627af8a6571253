"""Warn when full shards evict the attributes of a catalog (docs/guides/catalog.md#eligible-items-and-filters)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.units import WarningLevel, WarningMessage

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import ShardStatus, TableStatus
    from trilith.ps.table.spec import TableSpec

# The warning is repeated this often while the evictions continue.
_REPEAT_S = 3_600.0


class CatalogWatch:
    """Watches the attributes of a job with `catalog_only`, whose items stay eligible without them."""

    def __init__(self, spec: ShardSpec, notify: Callable[[str], None]) -> None:
        self._names = {table.name for table in spec.tables if _holds_only_catalog(table)}
        self._notify = notify
        self._reported_rows = 0
        self._due_s = float("-inf")

    def observe(
        self, shards: Iterable[ShardStatus], tables: Iterable[TableStatus], now_s: float
    ) -> None:
        """Log a warning if more attributes have been evicted. `tables` has the tables of all shards."""
        evicted_rows = sum(table.rows_evicted for table in tables if table.name in self._names)
        # The count includes earlier runs, so a job that has been given more memory must not report it.
        is_full = any(shard.memory_fill >= 1 for shard in shards)
        if not is_full or evicted_rows <= self._reported_rows or now_s < self._due_s:
            return

        self._reported_rows = evicted_rows
        self._due_s = now_s + _REPEAT_S
        self._notify(
            WarningMessage(
                f"the shards are full, and have evicted {evicted_rows:,} attributes of the "
                "catalog's items; give them more memory (train.memory), and send the catalog again",
                WarningLevel.JOB,
            )
        )


def _holds_only_catalog(table: TableSpec) -> bool:
    """Return whether a table holds attributes of the catalog, and none of other IDs."""
    slots = [policy.slot for policy in table.slots]
    return table.is_state_table and slots == [table.catalog_slot]
