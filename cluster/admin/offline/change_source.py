"""Read a store's changed embeddings as Arrow batches (docs/design/checkpoints.md#following-changes)."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import ArgumentError, CorruptFileError, NoCheckpointError
from trilith.cluster.admin.offline.change_target import (
    ChangeTarget,
    count_erased,
    has_crosses,
    newly_deleted,
    select_slots,
)
from trilith.cluster.admin.offline.change_version import (
    ChangeVersion,
    checkpoint_digest,
    deletions_digest,
    format_version,
    parse_version,
    selection_digest,
)
from trilith.cluster.admin.offline.row_batches import removals_to_batch, updates_to_batch
from trilith.ps.state.names import read_checkpoint_names
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.choice import choose_checkpoint
from trilith.ps.store.reading.change_path import ANOTHER_MODEL, PRUNED, NoPathError, find_path
from trilith.ps.store.reading.changed_rows import ChangedRows, Since, look_up_names
from trilith.ps.store.reading.deleted_rows import NO_KEYS
from trilith.ps.store.removals.stored import StoredRemovals

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import U64
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.change_path import PathBlock
    from trilith.ps.store.reading.changed_rows import RowChange
    from trilith.ps.store.reading.expiry_schedule import ExpirySchedule

    # Each table's schedule, by the version for which it holds.
    type KnownSchedules = Mapping[ChangeVersion, Mapping[str, ExpirySchedule]]
    # Yields each batch with its table, and returns the consumer's new version.
    type Batches = Generator[tuple[str, pa.RecordBatch], None, str]

logger = logging.getLogger(__name__)

# A consumer may convert a batch to Python objects, which take many times its size.
_BATCH_ROWS = 1 << 16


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

    def __init__(
        self, target: ChangeTarget, reason: str | None, read: Callable[[], Batches]
    ) -> None:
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
    """A store's changes for one consumer. Not thread-safe. See trilith.ChangeReader for the arguments.

    schedules: The rows that expire next, for the version of the last complete read. Without them, a read may have
        to scan the tables.
    """

    def __init__(
        self, location: Location, features: Sequence[str] | None, *, all_names: bool
    ) -> None:
        self._location = location
        self._features = features
        self._all_names = all_names
        self._removals = StoredRemovals(location)
        self._warnings: list[str] = []
        self.schedules: KnownSchedules = {}

    def read(self, since: str | None, checkpoint: str | None = None) -> Changes:
        """Find the changes from a version up to a checkpoint, by default the one that the job's replicas may serve.

        Raises SpecError, NoCheckpointError or another StoreError.
        """
        version = None if since is None else parse_version(since)
        manifest = self._choose_checkpoint(checkpoint)
        selection = select_slots(manifest, self._features)
        target = ChangeTarget(manifest, selection, self._removals.read().deletions)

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

    def _find_start(self, version: ChangeVersion, target: ChangeTarget) -> _Start:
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
        was_erased = count_erased(target.deletions) != version.erased_ids
        if was_erased and has_crosses(target):
            raise NoPathError("deleted IDs were erased from the store, together with their crosses")
        return _Start(version, manifest, path)

    def _read_batches(self, start: _Start | None, target: ChangeTarget) -> Batches:
        omitted = self._deleted_keys(target)
        rows = ChangedRows(self._location, target.manifest, target.selection, omitted)

        # A read modifies the schedules, so they are lost if it is interrupted.
        known = self.schedules
        self.schedules = {}
        if start is None:
            changes = rows.read_all()
        else:
            version = start.version
            deleted = newly_deleted(version, target, omitted)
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
            erased_ids=count_erased(target.deletions),
            next_expiry_s=rows.next_expiry_s,
        )
        self.schedules = {version: rows.schedules}
        return format_version(version)

    def _deleted_keys(self, target: ChangeTarget) -> U64:
        """Return the sorted keys that the target's checkpoint may still have, although their IDs are deleted."""
        if not target.deletions.ids:
            return NO_KEYS
        # Imported lazily, because loading its kernels is slow.
        from trilith.cluster.admin.offline.deleted_keys import keys_to_omit

        return keys_to_omit(self._location, target.manifest, on_progress=lambda: None)

    def _to_batches(
        self, change: RowChange, start: _Start | None, target: ChangeTarget, omitted: U64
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
