"""The stored list of a job's deleted IDs."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.deletions import NO_DELETIONS, Deletions
from trilith.ps.store.formats.envelope import FileKind
from trilith.ps.store.names import DELETIONS
from trilith.ps.store.records.versioned import VersionedRecord, poll_in_background

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ps.store.location import Location

_RECORD = VersionedRecord(DELETIONS, FileKind.DELETIONS)
# Object stores bill each listing, so this is added to the second between two polls.
_REMOTE_PAUSE_S = 9.0
# An ID and its epoch are a uint64 each. The epoch is the one from which checkpoints lack the ID's rows, or 0 until then.
_BYTES_PER_ID = 16


def read_deletions(location: Location, known: Deletions = NO_DELETIONS) -> Deletions:
    """Return the newest deletions, which may be the `known` ones. Raises StoreError."""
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


@contextmanager
def follow_deletions(
    store: Callable[[], Location], on_change: Callable[[Deletions], None]
) -> Iterator[None]:
    """Poll a store in a thread for the duration of the context, for a process without a coordinator."""
    stop = threading.Event()
    known = NO_DELETIONS

    def read() -> None:
        nonlocal known
        newest = read_deletions(store(), known)
        if newest is not known:
            known = newest
            on_change(newest)
        if not store().is_local:
            stop.wait(_REMOTE_PAUSE_S)

    poll_in_background(read, stop)
    try:
        yield
    finally:
        stop.set()
