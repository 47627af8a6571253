"""The snapshots that keep a model restorable after a change of its job file or code.

Unlike a user's snapshots, they expire. A snapshot keeps the stream back to its offsets, and the rows of deleted users.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.names import BEFORE_CHANGE, SNAPSHOTS, parse_snapshot, snapshot_file_name

if TYPE_CHECKING:
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.catalog import CheckpointCatalog

# A week covers a deploy before a weekend, and a usual A/B test.
KEPT_DAYS = 7
_DAY_US = 86_400 * 1_000_000
# Each snapshot can cost a copy of the model.
_MOST_KEPT = 5


def keep_model_before_change(catalog: CheckpointCatalog, at: Cursor, *, now_us: int) -> str:
    """Create the snapshot of a checkpoint, and return its name. Idempotent. Raises StoreError."""
    name = f"{BEFORE_CHANGE}{at.epoch}"
    create_snapshot(catalog, name, at, now_us=now_us)
    return name


def expire_change_snapshots(catalog: CheckpointCatalog, *, now_us: int) -> None:
    """Delete the snapshots that are too old or too many. Raises StoreUnavailableError."""
    names = [parse_snapshot(file.name) or "" for file in catalog.location.list(SNAPSHOTS)]
    if not any(name.startswith(BEFORE_CHANGE) for name in names):
        return  # this spares reading the user's snapshots

    snapshots = [
        snapshot
        for snapshot in catalog.snapshots()
        if snapshot.name == f"{BEFORE_CHANGE}{snapshot.manifest.at.epoch}"
    ]
    snapshots.sort(key=lambda snapshot: snapshot.created_us, reverse=True)

    for rank, snapshot in enumerate(snapshots):
        is_old = now_us - snapshot.created_us > KEPT_DAYS * _DAY_US
        if is_old or rank >= _MOST_KEPT:
            catalog.location.delete([snapshot_file_name(snapshot.name)])
