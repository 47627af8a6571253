"""Find the keys of the deleted IDs' rows in checkpoint files, without loading a model (docs/design/state.md#erasure)."""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import TrilithError
from trilith.base.metrics import sum_records
from trilith.job.recipe.stored_features import rebuild_features
from trilith.model.combined_keys import combined_steps
from trilith.model.deleted_ids import (
    find_purge_rule,
    label_count_keys,
    own_row_keys,
)
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.deletions import is_among, sorted_union
from trilith.ps.status import TableCounter
from trilith.ps.store.merging.erasure import row_files
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.reading.deleted_rows import NO_KEYS, stored_deleted_fids
from trilith.ps.store.records.definition import Definition, read_definition
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from trilith.base.arrays import F32, U64
    from trilith.model.deleted_ids import PurgeRule
    from trilith.model.features import FeatureSpec
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.merging.erasure import RowFile


class DeletedKeys(NamedTuple):
    """The sorted keys of the deleted IDs' rows, in any table.

    own: The keys that follow from one ID alone.
    combined: The keys of pairs and crosses. The search for them reads some of the own rows.
    is_complete: False if the model's features cannot be rebuilt, so that attributes, histories and crosses are missing.
    """

    own: U64
    combined: U64
    is_complete: bool


def keys_to_omit(location: Location, manifest: Manifest, on_progress: Callable[[], None]) -> U64:
    """Return the sorted keys that a copy of a checkpoint must leave out. Raises StoreError."""
    deletions = read_removals(location).deletions.as_of(manifest.at.epoch)
    if not deletions.ids:
        return NO_KEYS
    keys = find_deleted_keys(location, manifest, row_files(manifest.shards), deletions, on_progress)
    return sorted_union(keys.own, keys.combined)


def find_deleted_keys(
    location: Location,
    manifest: Manifest,
    files: Iterable[RowFile],
    deletions: Deletions,
    on_progress: Callable[[], None],
) -> DeletedKeys:
    """Find the own keys of all deleted IDs, and the combined keys that pending IDs have in the files.

    manifest: The newest checkpoint with the features that wrote these files.
    on_progress: Called after each piece of a file, and each chunk of the search.
    """
    described = manifest.description.features
    features = _try_rebuild_features(location, manifest)
    fids = stored_deleted_fids(described, deletions.ids)
    rule = find_purge_rule(manifest.description.tables)
    own = [rule.history_keys(fids), label_count_keys(fids)]
    if features is not None:
        own.append(own_row_keys(features, deletions.ids))

    combined = [NO_KEYS]
    if pending := deletions.pending:
        users = stored_deleted_fids(described, pending)
        rows = _StoredRows(location, files, rule, users, on_progress)
        counters = _table_counters(location, manifest)
        steps = rule.steps(users, rows.list_fids(rule.item_tables), counters, rows.read)
        if features is not None:
            steps = chain(combined_steps(features, pending, rows.list_fids), steps)

        for tables, chunks in steps:
            if tables != rule.history_tables:  # the histories are own rows
                combined += rows.select_stored(tables, chunks)

    return DeletedKeys(
        own=sorted_union(*own),
        combined=sorted_union(*combined),
        is_complete=features is not None,
    )


def _try_rebuild_features(location: Location, manifest: Manifest) -> FeatureSpec | None:
    """Return a checkpoint's features, or None if it is from an early release, or needs a missing text encoder."""
    try:
        definition = read_definition(location)
    except TrilithError:  # an exported snapshot has only the keys in its manifest
        definition = Definition(text="{}", folder=".")
    try:
        return rebuild_features(manifest.description, definition)
    except TrilithError:
        return None


def _table_counters(location: Location, manifest: Manifest) -> dict[str, TableCounter]:
    """Return each table's counters, summed over the shards."""
    reader = CheckpointReader(location, manifest)
    headers = [*filter(None, map(reader.header, range(len(manifest.shards))))]
    return {
        name: sum_records(
            TableCounter, (header.counters[name] for header in headers if name in header.counters)
        )
        for name in manifest.description.tables
    }


class _StoredRows:
    """The keys that some files have, and every version of the histories of some users."""

    def __init__(
        self,
        location: Location,
        files: Iterable[RowFile],
        rule: PurgeRule,
        users: U64,
        on_progress: Callable[[], None],
    ) -> None:
        self._on_progress = on_progress
        # By table: its distinct keys so far, followed by the keys of the pieces that were read since.
        self._keys: dict[str, list[U64]] = defaultdict(lambda: [NO_KEYS])
        # By table: the keys and the rows of the users' histories in each piece.
        self._histories: dict[str, list[tuple[U64, F32]]] = defaultdict(list)

        history_keys = rule.history_keys(users)
        for file in files:
            for table, rows in file.read(location):
                self._add_keys(table, rows.fids.copy())
                if (
                    table in rule.history_tables
                    and (is_user := np.isin(rows.fids, history_keys)).any()
                ):
                    self._histories[table].append((rows.fids[is_user], rows.weights[is_user]))
                on_progress()

    def list_fids(self, tables: Collection[str], slot: int | None = None) -> list[U64]:
        """Return the keys of some tables in parts, which may overlap. With `slot`, return only that slot's keys."""
        parts = [part for table in tables for part in self._keys[table]]
        if slot is None:
            return parts
        return [part[part >> np.uint64(IDENTITY_BITS) == slot] for part in parts]

    def read(self, table: str, users: U64) -> Iterator[F32]:
        """Yield versions of the users' histories. Each has one row for each user, which is zeros if it is missing."""
        for fids, weights in self._histories[table]:
            _, wanted, stored = np.intersect1d(users, fids, return_indices=True)
            rows = np.zeros((len(users), weights.shape[1]), np.float32)
            rows[wanted] = weights[stored]
            yield rows

    def select_stored(self, tables: Collection[str], candidates: Iterable[U64]) -> Iterator[U64]:
        """Yield the keys of each chunk that have a row in one of the tables."""
        stored = np.unique(np.concatenate(self.list_fids(tables)))
        if not len(stored):
            return
        for keys in candidates:
            yield keys[is_among(keys, stored)]
            self._on_progress()

    def _add_keys(self, table: str, fids: U64) -> None:
        parts = self._keys[table]
        parts.append(fids)
        # Files repeat the same keys. Merging them whenever their number has doubled bounds both memory and time.
        distinct, *later = parts
        if sum(map(len, later)) > len(distinct):
            self._keys[table] = [np.unique(np.concatenate(parts))]
