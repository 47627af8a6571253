"""Create and delete snapshots, which are named checkpoints that retention never deletes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import FileMissingError, NoCheckpointError, SpecError
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.manifest import Snapshot, decode_snapshot, encode_snapshot
from trilith.ps.store.names import LAST_GOOD, SNAPSHOTS, parse_snapshot, snapshot_file_name

if TYPE_CHECKING:
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.location import Location


def create_snapshot(catalog: CheckpointCatalog, name: str, at: Cursor, *, now_us: int) -> Snapshot:
    """Name a checkpoint, so that retention keeps it and its files. Idempotent.

    1. Read the manifest.
    2. Create the snapshot file, which contains the manifest, exclusively.
    3. Check that all of the checkpoint's files still exist, and delete the snapshot if not.

    Raises SpecError if the name is invalid or taken, NoCheckpointError, or another StoreError.
    """
    location = catalog.location
    file = snapshot_file_name(name)
    crash_point("pin.read_manifest")
    snapshot = Snapshot(name, now_us, catalog.read(at))

    crash_point("pin.create")
    if not location.create(file, encode_snapshot(snapshot)):
        existing = decode_snapshot(location.read(file), file)
        if existing.manifest.at != at:
            raise SpecError(
                f"a snapshot {name!r} already exists, for checkpoint {existing.manifest.at.epoch}; choose "
                "another name, or delete that snapshot"
            )
        return existing

    crash_point("pin.check_files")
    missing = catalog.missing_files(snapshot.manifest)
    if missing:
        location.delete([file])
        raise NoCheckpointError(
            f"checkpoint {at.epoch} of store {location.url} is missing {len(missing)} of its "
            f"{len(manifest_file_names(snapshot.manifest))} files ({missing[0]}); choose another checkpoint"
        )
    return snapshot


def delete_snapshot(location: Location, name: str, *, dry_run: bool = False) -> None:
    """Delete a snapshot, even a corrupt one, or with dry_run only check that it exists.

    Its checkpoint becomes subject to retention. Raises NoCheckpointError, SpecError or StoreUnavailableError.
    """
    file = snapshot_file_name(name)
    try:
        location.size(file)
    except FileMissingError as error:
        known = [parse_snapshot(info.name) or "" for info in location.list(SNAPSHOTS)]
        raise NoCheckpointError(
            f"store {location.url} has no snapshot {name!r}; it has "
            f"{', '.join(repr(snapshot) for snapshot in known if snapshot) or 'none'}"
        ) from error
    if not dry_run:
        location.delete([file])


def is_publishing_paused(location: Location) -> bool:
    """Return whether the anomaly guard has paused model publishing, so replicas serve the last good snapshot."""
    return any(info.name == snapshot_file_name(LAST_GOOD) for info in location.list(SNAPSHOTS))
