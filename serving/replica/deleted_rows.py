"""Keep the rows of deleted IDs out of a replica, whichever model version it serves."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakSet

import numpy as np

from trilith.model.deleted_ids import (
    ITEM_TABLES,
    PAIR_TABLES,
    USER_TABLES,
    own_row_keys,
    pair_row_keys,
)
from trilith.ps.deletions import is_among
from trilith.ps.store.rows import select_rows
from trilith.serving.replica.row_store import RowChanges, RowReader
from trilith.serving.replica.shard_tables import ShardTables

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.features import FeatureSpec
    from trilith.ps.block.block import Block
    from trilith.ps.deletions import Deletions
    from trilith.serving.replica.shard_set import ShardSet


class DeletedRows:
    """The keys of a replica's deleted rows. Use it under the replica's lock."""

    def __init__(self) -> None:
        self._keys: U64 = np.empty(0, np.uint64)
        # The users whose own rows were found, so that their pairs with items must be searched for.
        self._users = self._keys
        self._clean = WeakSet[ShardTables]()

    def add(self, features: FeatureSpec, deletions: Deletions) -> None:
        self._keys = np.union1d(self._keys, own_row_keys(features, deletions.ids))
        self._clean.clear()

    def filter_block(self, block: Block) -> Block:
        """Return a model update without the deleted rows."""
        tables = dict(block.tables)
        for name, rows in block.tables.items():
            if len(self._keys) and (is_deleted := is_among(rows.fids, self._keys)).any():
                kept = np.flatnonzero(~is_deleted)
                tables[name] = select_rows(rows, kept, np.arange(rows.removed.size))
                if name in USER_TABLES:
                    self._users = np.union1d(self._users, rows.fids[is_deleted])
        return replace(block, tables=tables)

    def remove_from(self, shards: ShardSet) -> None:
        """Remove the deleted rows from shards that are served, or are about to be."""
        writable = [tables for tables in shards.tables() if isinstance(tables, ShardTables)]
        for tables in (tables for tables in writable if tables not in self._clean):
            for name in tables.readers.keys() & USER_TABLES:
                has_row = tables.read(name, self._keys)[0].view(np.uint32).any(axis=1)
                self._users = np.union1d(self._users, self._keys[has_row])
            tables.remove(tables.readers, self._keys)
            self._clean.add(tables)
        if len(self._users):
            readers = (tables.readers.get(name) for tables in writable for name in ITEM_TABLES)
            items = [
                RowChanges(reader, policy.slot).take_changed_fids()
                for reader in readers
                if isinstance(reader, RowReader)
                for policy in reader.table.spec.slots
            ]
            for keys in pair_row_keys(self._users, items, shards.stores):
                for tables in writable:
                    tables.remove(PAIR_TABLES, keys)
        if all(shards.shards) and not shards.interim:
            self._users = self._users[:0]
