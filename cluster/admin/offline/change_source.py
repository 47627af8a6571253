"""Read a store's changed embeddings as Arrow batches (docs/design/checkpoints.md#following-changes)."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import ArgumentError, CorruptFileError, NoCheckpointError, SpecError
from trilith.cluster.admin.offline.change_version import (
    ChangeVersion,
    checkpoint_digest,
    deletions_digest,
    format_version,
    parse_version,
    selection_digest,
)
from trilith.cluster.admin.offline.row_batches import removals_to_batch, updates_to_batch
from trilith.ps.deletions import sorted_union
from trilith.ps.features import resolve_slot
from trilith.ps.state.names import read_checkpoint_names
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.choice import choose_checkpoint
from trilith.ps.store.reading.change_path import ANOTHER_MODEL, PRUNED, NoPathError, find_path
from trilith.ps.store.reading.changed_rows import ChangedRows, Since, look_up_names
from trilith.ps.store.reading.deleted_rows import NO_KEYS, stored_deleted_fids
from trilith.ps.store.reading.inspection import embedding_tables
from trilith.ps.store.records.deletions import FIRST_EPOCH
from trilith.ps.store.removals.stored import StoredRemovals

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import U64
    from trilith.ps.deletions import Deletions
    from trilith.ps.features import FeatureDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.change_path import PathBlock
    from trilith.ps.store.reading.changed_rows import RowChange, Selection
    from trilith.ps.store.reading.expiry_schedule import ExpirySchedule

    # Yields each batch with its table, and returns the consumer's new version.
    type Batches = Generator[tuple[str, pa.RecordBatch], None, str]

logger = logging.getLogger(__name__)

_CROSS = "cross"
_SLOT_SHIFT = np.uint64(48)
# A consumer may convert a batch to Python objects, which take many times its size.
_BATCH_ROWS = 1 << 16


class _Target(NamedTuple):
    """The state that a consumer has after a read."""

    manifest: Manifest
    selection: Selection
    deletions: Deletions


class _Start(NamedTuple):
    """The state that a consumer has before a read, and the blocks that lead from it to the target."""

    version: ChangeVersion
    manifest: Manifest
    path: Sequence[PathBlock]


class Changes:
    """The result of ChangeReader.read(). Iterating over it reads Arrow record batches from the store.

    A batch belongs to one table, and has the columns of a Parquet export: `fid`, `slot`, `feature`, `id`, `name`,
    `last_seen` and `weights`. The further column `removed` is true in all of its rows or in none. No ID occurs
    twice, so batches can be applied in any order. A removal may concern an ID that you do not have.

    Attributes:
        is_full: Whether the batches hold all embeddings. If so, discard the embeddings that you have.
        reason: Why `is_full` is true, as a message for your log, or None.
        model_version: The model version of the checkpoint that the changes lead to.
    """

    def __init__(self, target: _Target, reason: str | None, read: Callable[[], Batches]) -> None:
        self.is_full = reason is not None
        self.reason = reason
        self.model_version = target.manifest.at.epoch
        self.manifest = target.manifest
        self.tables = [*target.selection]
        self._read = read
        self._version: str | None = None

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return (batch for _, batch in self.by_table())

    def by_table(self) -> Iterator[tuple[str, pa.RecordBatch]]:
        """Yield each batch with the name of its table."""
        self._version = yield from self._read()

    @property
    def version(self) -> str:
        """An opaque string to store with the applied changes, and to pass to the next read.

        Raises:
            ArgumentError: If the batches have not been read to their end.
        """
        if self._version is None:
            raise ArgumentError(
                "the changes have no version yet; read all their batches, and then store the version"
            )
        return self._version


class ChangeSource:
    """A store's changes for one consumer. Not thread-safe. See trilith.ChangeReader for the arguments."""

    def __init__(
        self, location: Location, features: Sequence[str] | None, *, all_names: bool
    ) -> None:
        self._location = location
        self._features = features
        self._all_names = all_names
        self._removals = StoredRemovals(location)
        self._warnings: list[str] = []
        # The rows that expire next, for the version that the last complete read returned.
        self._schedules: dict[ChangeVersion, Mapping[str, ExpirySchedule]] = {}

    def read(self, since: str | None, checkpoint: str | None = None) -> Changes:
        """Find the changes from a version up to a checkpoint, by default the one that the job's replicas may serve.

        Raises SpecError, NoCheckpointError or another StoreError.
        """
        version = None if since is None else parse_version(since)
        manifest = self._choose_checkpoint(checkpoint)
        selection = _select_slots(manifest, self._features)
        target = _Target(manifest, selection, self._removals.read().deletions)

        if version is None:
            return Changes(
                target, "no version was given", partial(self._read_batches, None, target)
            )
        try:
            start = self._find_start(version, target)
        except NoPathError as error:
            return Changes(target, str(error), partial(self._read_batches, None, target))
        return Changes(target, None, partial(self._read_batches, start, target))

    def _choose_checkpoint(self, checkpoint: str | None) -> Manifest:
        """Choose the checkpoint to read, and log the warnings that the previous poll did not have."""
        warnings: list[str] = []
        manifest = choose_checkpoint(self._location, checkpoint, warnings.append, is_served=True)
        for warning in warnings:
            if warning not in self._warnings:
                logger.warning("%s", warning)
        self._warnings = warnings
        return manifest

    def _find_start(self, version: ChangeVersion, target: _Target) -> _Start:
        """Check that the target continues a version. Raises NoPathError if the consumer must start again."""
        try:
            manifest = CheckpointCatalog(self._location).read(version.at)
        except (NoCheckpointError, CorruptFileError) as error:
            raise NoPathError(f"{PRUNED}, or it was replaced") from error
        if checkpoint_digest(manifest) != version.checkpoint:
            raise NoPathError(ANOTHER_MODEL)

        path = find_path(self._location, manifest, target.manifest)
        if selection_digest(target.selection) != version.selection:
            raise NoPathError("the version was read with other features")

        # An erasure leaves no trace of the keys that it has removed from crosses.
        was_erased = _count_erased(target.deletions) != version.erased_ids
        has_crosses = any(feature.kind == _CROSS for _, feature in _selected_features(target))
        if was_erased and has_crosses:
            raise NoPathError("deleted IDs were erased from the store, together with their crosses")
        return _Start(version, manifest, path)

    def _read_batches(self, start: _Start | None, target: _Target) -> Batches:
        omitted = self._deleted_keys(target)
        rows = ChangedRows(self._location, target.manifest, target.selection, omitted)

        # A read modifies the schedules, so they are lost if it is interrupted.
        known = self._schedules
        self._schedules = {}
        if start is None:
            changes = rows.read_all()
        else:
            version = start.version
            deleted = _newly_deleted(version, target, omitted)
            schedules = known.get(version, {})
            changes = rows.read_changes(
                Since(start.path, deleted, version.next_expiry_s, schedules)
            )

        for change in changes:
            for batch in self._to_batches(change, start, target, omitted):
                for first in range(0, batch.num_rows, _BATCH_ROWS):
                    yield change.table, batch.slice(first, _BATCH_ROWS)

        version = ChangeVersion(
            *target.manifest.at,
            checkpoint=checkpoint_digest(target.manifest),
            selection=selection_digest(target.selection),
            deletions=deletions_digest(target.deletions),
            erased_ids=_count_erased(target.deletions),
            next_expiry_s=rows.next_expiry_s,
        )
        self._schedules = {version: rows.schedules}
        return format_version(version)

    def _deleted_keys(self, target: _Target) -> U64:
        """Return the sorted keys that the target's checkpoint may still have, although their IDs are deleted."""
        if not target.deletions.ids:
            return NO_KEYS
        # Imported lazily, because loading its kernels is slow.
        from trilith.cluster.admin.offline.deleted_keys import keys_to_omit

        return keys_to_omit(self._location, target.manifest, on_progress=lambda: None)

    def _to_batches(
        self, change: RowChange, start: _Start | None, target: _Target, omitted: U64
    ) -> Iterator[pa.RecordBatch]:
        table, rows, stored_names = change
        look_up = partial(look_up_names, self._location, omitted=omitted)

        if rows.removed.size:
            names: list[str | None] = [None] * rows.removed.size
            if start is not None and self._all_names:
                names = look_up(start.manifest, rows.removed)
            yield removals_to_batch(target.manifest, table, rows.removed, names)

        if rows.fids.size:
            if start is not None and self._all_names:
                names = look_up(target.manifest, rows.fids)
            else:
                names = read_checkpoint_names(rows.fids, stored_names)
            yield updates_to_batch(target.manifest, table, rows, names)


def _select_slots(manifest: Manifest, features: Sequence[str] | None) -> Selection:
    """Return the slots of some features by table, or all embedding tables for None. Raises SpecError."""
    tables = embedding_tables(manifest)
    if features is None:
        return dict.fromkeys(tables)

    described = manifest.description.features or ()
    choices = [feature.name for feature in described if feature.table in tables]
    slots: dict[str, set[int]] = {}
    for name in features:
        if name not in choices:
            raise SpecError(
                f"the model has no embeddings of a feature {name!r}; choose from: "
                f"{', '.join(choices) or 'none'}"
            )
        slot, table = resolve_slot(described, name)
        slots.setdefault(table, set()).add(slot)
    return {table: sorted(slots[table]) for table in sorted(slots)}


def _selected_features(target: _Target) -> Iterator[tuple[str, FeatureDescription]]:
    """Yield each selected feature with its table."""
    for feature in target.manifest.description.features or ():
        if feature.table is not None and feature.table in target.selection:
            slots = target.selection[feature.table]
            if slots is None or feature.slot in slots:
                yield feature.table, feature


def _newly_deleted(version: ChangeVersion, target: _Target, omitted: U64) -> dict[str, U64]:
    """Return the keys of deleted IDs that a consumer at this version may still have, by table.

    Blocks are not enough, because a deletion applies before its purge, and an erasure writes no block.
    """
    deletions = target.deletions
    if deletions_digest(deletions) == version.deletions:
        return {}

    # The epoch of an erased ID does not tell when it was erased, and that of a pending ID is 0.
    ids = {
        column: deletions.ids[column][(epochs <= FIRST_EPOCH) | (epochs > version.epoch)]
        for column, epochs in deletions.purged_at.items()
    }
    fids = stored_deleted_fids(target.manifest.description.features, ids)

    deleted: dict[str, U64] = {}
    for table, feature in _selected_features(target):
        keys = omitted if feature.kind == _CROSS else fids
        in_slot = keys[keys >> _SLOT_SHIFT == feature.slot]
        deleted[table] = sorted_union(deleted.get(table, NO_KEYS), in_slot)
    return deleted


def _count_erased(deletions: Deletions) -> int:
    return sum(int((epochs == FIRST_EPOCH).sum()) for epochs in deletions.purged_at.values())
