"""The stored list of a job's deleted IDs, which belongs to no checkpoint.

Each version is a new file, and the highest version counts. A version starts with its writer's fencing token, so a
delayed write of a replaced coordinator cannot undo a deletion.
"""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import FileMissingError, PsError
from trilith.ps.block.fields import FieldReader
from trilith.ps.deletions import NO_DELETIONS, Deletions
from trilith.ps.store.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import DELETIONS, deletions_name, parse_deletions_version

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

_CHANGES_PER_TERM = 1 << 32
# A writer may delete the listed file before it is read.
_RETRIES = 20
_POLL_S = 1.0


def read_deletions(location: Location, known: Deletions = NO_DELETIONS) -> Deletions:
    """Return the newest deletions, which may be the `known` ones. Raises StoreError."""
    for _ in range(_RETRIES):
        with suppress(FileMissingError):
            return _read_newest(location, known)
    return _read_newest(location, known)


def write_deletions(location: Location, deletions: Deletions, term: int) -> Deletions:
    """Store and return the list's next version. `term` is the writer's fencing token. Raises StoreError."""
    version = max(deletions.version + 1, term * _CHANGES_PER_TERM)
    columns: list[object] = [
        [name, np.array([ids, deletions.purged_at[name]], "<u8").tobytes()]
        for name, ids in deletions.ids.items()
    ]
    location.write(deletions_name(version), [encode_record(FileKind.DELETIONS, [columns])])
    location.delete([deletions_name(old) for old in _versions(location) if old < version])
    return replace(deletions, version=version)


@contextmanager
def follow_deletions(
    store: Callable[[], Location], on_change: Callable[[Deletions], None]
) -> Iterator[None]:
    """Poll a store in a thread for the duration of the context, for a process without a coordinator."""
    stop = threading.Event()

    def poll() -> None:
        known, is_failing = NO_DELETIONS, False
        while not stop.is_set():
            try:
                if (newest := read_deletions(store(), known)) is not known:
                    on_change(known := newest)
                is_failing = False
            except PsError as error:
                if not is_failing:
                    logger.warning("cannot read the list of deleted IDs; will retry: %s", error)
                is_failing = True
            stop.wait(_POLL_S)

    threading.Thread(target=poll, name="deletions", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


def _read_newest(location: Location, known: Deletions) -> Deletions:
    if (version := max(_versions(location), default=0)) <= known.version:
        return known
    name, deletions = deletions_name(version), Deletions(version=version)
    payload = decode_record(FileKind.DELETIONS, location.read(name), name)
    for entry in FieldReader(name, payload, "deletions", 1).read_entries("column", 2):
        column, data = entry.read_str(), entry.read_bytes()
        if not data or len(data) % 16:
            raise entry.corruption_error("does not have one epoch for each ID")
        deletions.ids[column], deletions.purged_at[column] = np.split(np.frombuffer(data, "<u8"), 2)
    return deletions


def _versions(location: Location) -> list[int]:
    return [
        *filter(None, (parse_deletions_version(file.name) for file in location.list(DELETIONS)))
    ]
