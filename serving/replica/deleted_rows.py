"""Keep deleted IDs out of a replica's rows and predictions, whichever model version it serves.

A deleted ID is replaced by its XOR with STRANGER_SALT, so the model treats it as an ID that it has never seen. The
`replace_` methods read only `fids`, which add() replaces as a whole.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import numpy as np

from trilith.model.batch import Batch
from trilith.model.deleted_ids import (
    computed_id_sources,
    deleted_fids,
    ids_read_as_numbers,
    own_row_keys,
)
from trilith.model.features import Cross
from trilith.model.features.entries import is_missing
from trilith.model.fid_columns import PackedColumns
from trilith.model.fids import STRANGER_SALT
from trilith.ps.deletions import NO_DELETIONS, is_among, sorted_union
from trilith.ps.store.formats.rows import select_rows
from trilith.serving.replica.shard_tables import ShardTables

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.features import FeatureSpec
    from trilith.model.features.candidates import FieldIds
    from trilith.ps.block.block import Block
    from trilith.ps.deletions import Deletions
    from trilith.serving.replica.shard_set import ShardSet


class DeletedRows:
    """A replica's deleted feature IDs and the keys of their rows. Only the `replace_` methods need no lock."""

    def __init__(self) -> None:
        # Both are sorted. `fids` has the deleted feature IDs, and `_keys` adds the keys of their rows in state tables.
        self._keys: U64 = np.empty(0, np.uint64)
        self.fids = self._keys
        self.deletions = NO_DELETIONS
        # The features for which the keys of `deletions` were computed.
        self._features: FeatureSpec | None = None
        # For the tables that have been cleaned before, the keys that were deleted since then.
        self._unremoved = WeakKeyDictionary[ShardTables, "U64"]()

    def add(self, features: FeatureSpec, deletions: Deletions) -> None:
        """Adopt a list of deletions. Only the keys of its new IDs are computed, unless the features have changed."""
        known = self.deletions if features is self._features else NO_DELETIONS
        added = known.unlisted(deletions.ids)
        if added:
            keys = own_row_keys(features, added)
            self.fids = sorted_union(self.fids, deleted_fids(features, added))
            self._keys = sorted_union(self._keys, keys)
            for tables, unremoved in list(self._unremoved.items()):
                self._unremoved[tables] = np.append(unremoved, keys)

        self.deletions = deletions
        self._features = features

    def replace_in_fids(self, fids: U64) -> U64:
        """Return the feature IDs with an unseen one in place of each deleted one."""
        return np.where(is_among(fids, self.fids), fids ^ np.uint64(STRANGER_SALT), fids)

    def replace_in_batch(self, batch: Batch, spec: FeatureSpec) -> Batch:
        """Return the batch with unseen IDs in place of the deleted ones, and of all features derived from them."""
        if not is_among(PackedColumns.pack(batch.columns, batch.size).fids, self.fids).any():
            return batch

        columns = {
            name: replace(column, fids=self.replace_in_fids(column.fids))
            for name, column in batch.columns.items()
        }
        # An ID that is computed from a deleted one is replaced too. Its `source` has one ID for each example.
        for name, source in computed_id_sources(spec):
            computed = batch.columns[name]
            is_derived = is_among(batch.columns[source].fids, self.fids).repeat(computed.lengths)
            is_derived &= ~is_missing(computed.fids)
            columns[name].fids[is_derived] = computed.fids[is_derived] ^ np.uint64(STRANGER_SALT)
        crosses = {f.name: f.cross_fids(columns) for f in spec.features if isinstance(f, Cross)}

        # A numeric feature that reads the column of a deleted ID gets its default.
        dense = batch.dense.copy()
        for number, source in ids_read_as_numbers(spec):
            is_deleted = is_among(batch.columns[source].fids, self.fids)
            dense[is_deleted, spec.layout.dense_slices[number.name]] = number.default_input
        return replace(batch, columns=columns | crosses, dense=dense)

    def replace_in_fields(self, ids: FieldIds, spec: FeatureSpec) -> FieldIds | None:
        """Replace a request's deleted IDs by unseen ones. Return None if its numbers need replace_in_batch()."""
        if not is_among(ids.entries.fids, self.fids).any():
            return ids
        if any(ids_read_as_numbers(spec)):
            return None

        # Expand the request to a batch, replace the IDs there, and collapse the shared fields again.
        repeated = ids.columns(ids.order.tolist(), repeat=True)
        size = ids.size
        batch = Batch(size, repeated, np.empty((size, 0), np.float32), np.zeros(size, np.int64))
        by_name = self.replace_in_batch(batch, spec).columns

        columns = [by_name[spec.layout.field_names[index]] for index in ids.order]
        columns[: ids.shared] = [column.slice(slice(0, 1)) for column in columns[: ids.shared]]
        entries = replace(ids.entries, fids=np.concatenate([column.fids for column in columns]))
        return ids._replace(entries=entries)

    def filter_block(self, block: Block) -> Block:
        """Return a model update without the deleted rows."""
        tables = dict(block.tables)
        for name, rows in block.tables.items():
            if not len(self._keys):
                break
            is_deleted = is_among(rows.fids, self._keys)
            if is_deleted.any():
                kept = np.flatnonzero(~is_deleted)
                all_removals = np.arange(rows.removed.size)
                tables[name] = select_rows(rows, kept, all_removals)
        return replace(block, tables=tables)

    def remove_from(self, shards: ShardSet) -> None:
        """Remove the deleted rows from shards that are served, or are about to be."""
        for tables in shards.tables():
            if not isinstance(tables, ShardTables):
                continue
            keys = self._unremoved.get(tables, self._keys)
            if len(keys):
                tables.remove(keys)
            self._unremoved[tables] = np.empty(0, np.uint64)
