"""The stored list of a job's deleted IDs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.deletions import NO_DELETIONS, Deletions
from trilith.ps.store.formats.envelope import FileKind
from trilith.ps.store.names import DELETIONS
from trilith.ps.store.records.versioned import VersionedRecord

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# No checkpoint has an earlier model version, so an ID that is purged as of this one is in none of them.
FIRST_EPOCH = 1
_RECORD = VersionedRecord(DELETIONS, FileKind.DELETIONS)
# An ID and its epoch are a uint64 each. The epoch is the one from which checkpoints lack the ID's rows, or 0 until then.
_BYTES_PER_ID = 16


def read_deletions(location: Location, known: Deletions = NO_DELETIONS) -> Deletions:
    """Return the job's own newest list, which may be `known`. A reader needs ps.store.removals.stored instead."""
    newer = _RECORD.read_newer(location, known.version)
    if newer is None:
        return known

    version, fields = newer
    deletions = Deletions(version=version)
    for entry in fields.read_entries("column", 2):
        column = entry.read_str()
        data = entry.read_bytes()  # uint64[2, n]: the IDs, and then their epochs
        if not data or len(data) % _BYTES_PER_ID:
            raise entry.corruption_error("does not have one epoch for each ID")
        deletions.ids[column], deletions.purged_at[column] = np.split(np.frombuffer(data, "<u8"), 2)
    return deletions


def write_deletions(location: Location, deletions: Deletions, term: int) -> Deletions:
    """Store and return the list's next version. `term` is the writer's fencing token. Raises StoreError."""
    columns: list[object] = [
        [name, np.array([ids, deletions.purged_at[name]], "<u8").tobytes()]
        for name, ids in deletions.ids.items()
    ]
    version = _RECORD.write(location, [columns], deletions.version + 1, term)
    return replace(deletions, version=version)
