"""The embedding tables of one shard in a replica, which can be updated while they are being read."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ForeignBlockError, ShapeError
from trilith.ps.block.pieces import expected_row_counts
from trilith.serving.replica.evidence import evidence_table_name, is_evidence_table

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U64, Bool
    from trilith.ps.block.block import Block, TableDelta
    from trilith.serving.replica.row_store import RowReader, RowStore, StoreFactory

_MICROSECONDS = 1_000_000
# Weights encoded per chunk, which bounds the extra memory for a base snapshot. The thread must reacquire the
# GIL after each chunk. Benchmark: benchmarks.staleness, log_half_p50_s.
_CHUNK_WEIGHTS = 1 << 20


class TableReaders:
    """A thread-safe, read-only view of one shard's tables."""

    def __init__(self, readers: Mapping[str, RowReader | RowStore]) -> None:
        self.readers = readers

    def row_count(self) -> int:
        """Return the total number of rows, excluding the tables that only serve uncertainty estimates."""
        return sum(
            len(reader) for name, reader in self.readers.items() if not is_evidence_table(name)
        )

    def read(self, table: str, fids: U64, found: Bool | None = None) -> tuple[F32, int]:
        """Return one table's rows for `fids`, and the number of missing rows. See RowStore.read()."""
        return self.readers[table].read(fids, found=found)


class ShardTables(TableReaders):
    """The embedding tables of one shard. One thread applies updates while any number of threads read."""

    def __init__(self, tables: Mapping[str, StoreFactory]) -> None:
        self._stores: dict[str, RowStore] = {name: make() for name, make in tables.items()}
        super().__init__(self._stores)

    def apply(self, block: Block) -> None:
        """Validate a model update, write its rows, and set the tables' event time to that of the update.

        Raises ForeignBlockError for an unknown table or ShapeError for mismatched arrays, changing nothing.
        """
        self._validate_block(block)
        if block.base:
            for table, rows in expected_row_counts(block).items():
                for name in self._stores.keys() & {table, evidence_table_name(table)}:
                    self._stores[name].reserve_rows(rows)

        for table, delta in block.tables.items():
            self.write(table, delta)
        self.advance_clock(block.event_ts_us)

    def write(self, table: str, delta: TableDelta) -> None:
        """Write one table's changes. Readers see each row either before or after its change."""
        store = self._stores[table]
        removed = delta.removed
        if len(removed) and len(delta.fids):
            # Overwrite a removed and re-created row in place, so that no reader misses it.
            removed = removed[~np.isin(removed, delta.fids)]
        if len(removed):
            store.remove(removed)

        if len(store) == 0:
            store.reserve_rows(len(delta.fids))
        chunk_rows = max(1, _CHUNK_WEIGHTS // store.width)
        for start in range(0, len(delta.fids), chunk_rows):
            chunk = slice(start, start + chunk_rows)
            store.upsert(delta.fids[chunk], delta.weights[chunk], delta.last_seen_s[chunk])

    def remove(self, fids: U64) -> None:
        """Remove these keys from all tables."""
        for store in self._stores.values():
            store.remove(fids)

    def advance_clock(self, event_ts_us: int) -> None:
        """Set the event time used for expiry. Call this after writing rows, so that fresh rows never expire."""
        for store in self._stores.values():
            store.set_clock(event_ts_us // _MICROSECONDS)

    def _validate_block(self, block: Block) -> None:
        for table, delta in block.tables.items():
            store = self._stores.get(table)
            if store is None:
                known = ", ".join(sorted(self._stores)) or "none"
                raise ForeignBlockError(
                    f"shard {block.shard}, epoch {block.epoch}: this replica has no table {table!r} (it "
                    f"has {known}); serve the same job that the shards train"
                )

            wanted = (len(delta.fids), store.width)
            if delta.weights.shape != wanted or delta.weights.dtype != np.float32:
                raise ShapeError(
                    f"shard {block.shard}, epoch {block.epoch}, table {table!r}: weights are "
                    f"{delta.weights.dtype}{list(delta.weights.shape)}, not float32{list(wanted)}"
                )
            if delta.last_seen_s.shape != wanted[:1] or delta.last_seen_s.dtype != np.uint32:
                raise ShapeError(
                    f"shard {block.shard}, epoch {block.epoch}, table {table!r}: last_seen_s are "
                    f"{delta.last_seen_s.dtype}{list(delta.last_seen_s.shape)}, not "
                    f"uint32[{len(delta.fids)}]"
                )
