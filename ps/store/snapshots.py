"""Snapshots: checkpoints with a name, which retention keeps until the snapshot is deleted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, NoCheckpointError, SpecError
from trilith.ps.store.inventory import names_of
from trilith.ps.store.manifest import Snapshot, decode_snapshot, encode_snapshot
from trilith.ps.store.names import LAST_GOOD, SNAPSHOTS, snapshot_file, snapshot_of

if TYPE_CHECKING:
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.catalog import Catalog
    from trilith.ps.store.location import Location


def create_snapshot(catalog: Catalog, name: str, at: Cursor, *, now_us: int) -> Snapshot:
    """Give a checkpoint a name, so that retention keeps it and its files:

    1. read the manifest
    2. create the snapshot, which contains the manifest, exclusively
    3. check that every file of the manifest still exists; otherwise delete the snapshot

    Has no effect if the snapshot exists for the same checkpoint. Raises NoCheckpointError,
    SpecError if the name is not allowed or is another checkpoint's, CorruptFileError,
    ForeignFileError, StoreUnavailableError.
    """
    location = catalog.location
    file = snapshot_file(name)
    snapshot = Snapshot(name, now_us, catalog.read(at))  # 1
    if not location.create(file, encode_snapshot(snapshot)):  # 2
        there = decode_snapshot(location.read(file), file)
        if there.manifest.at != at:
            raise SpecError(
                f"there is a snapshot {name!r} already, of epoch {there.manifest.at.epoch}; choose "
                "another name, or delete that one"
            )
        return there
    missing = catalog.survey().missing(snapshot.manifest)  # 3
    if missing:
        location.delete([file])
        raise NoCheckpointError(
            f"checkpoint {at.epoch} of store {location.url} lacks {len(missing)} of its "
            f"{len(names_of(snapshot.manifest))} files ({missing[0]}); choose another"
        )
    return snapshot


def delete_snapshot(location: Location, name: str, *, dry_run: bool = False) -> None:
    """Delete a snapshot, damaged or not; retention then decides about its checkpoint. dry_run: only look for it.

    Raises NoCheckpointError if there is no such snapshot, SpecError, StoreUnavailableError.
    """
    file = snapshot_file(name)
    try:
        location.size(file)
    except FileMissingError as error:
        known = [snapshot_of(info.name) or "" for info in location.list(SNAPSHOTS)]
        raise NoCheckpointError(
            f"store {location.url} has no snapshot {name!r}; it has "
            f"{', '.join(repr(one) for one in known if one) or 'none'}"
        ) from error
    if not dry_run:
        location.delete([file])


def is_held(location: Location) -> bool:
    """Whether a guard keeps what was learned last from users. Raises StoreUnavailableError."""
    return any(info.name == snapshot_file(LAST_GOOD) for info in location.list(SNAPSHOTS))
