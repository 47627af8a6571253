"""A store's record of the event logs and other stores with which its job shares removals.

With this record, a reader or a command finds them while the job is stopped.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import LINKS
from trilith.ps.store.removals.columns import ModelColumns

if TYPE_CHECKING:
    from trilith.ps.store.location import Location


class LogLink(NamedTuple):
    """An event log that a job reads.

    folder: The absolute path of its stream.
    host: The machine that has this folder, or "" if the job reads it through an events service.
    owns_all_streams: Whether the job receives the events of all streams in the parent folder.
    """

    folder: Path
    host: str
    owns_all_streams: bool


@dataclass(frozen=True, slots=True)
class Links:
    """A job's columns, its event logs, and the name and store URL of each other model that it serves.

    store: The URL that the job's own store had, which shows that the store has been moved or copied since.
    """

    columns: ModelColumns
    logs: tuple[LogLink, ...] = ()
    stores: tuple[tuple[str, str], ...] = ()
    store: str = ""

    def seen_from(self, location: Location) -> Links:
        """Return the links of a folder that was moved or copied with its neighbors, which are then its own."""
        if not location.is_local or self.store in ("", location.url) or "://" in self.store:
            return self

        def moved(path: str | Path) -> str:
            return os.path.normpath(Path(location.url) / os.path.relpath(path, self.store))

        # No host is known to have these folders, so a missing one does not count as deleted.
        logs = tuple(log._replace(folder=Path(moved(log.folder)), host="") for log in self.logs)
        stores = tuple((name, url if "://" in url else moved(url)) for name, url in self.stores)
        return replace(self, logs=logs, stores=stores)


def read_links(location: Location) -> Links | None:
    """Return a store's links, or None if it has none. Raises StoreError.

    A corrupt file counts as missing, because the job's next start writes it again.
    """
    try:
        return check_links(location)
    except CorruptFileError, FileMissingError:
        return None


def check_links(location: Location) -> Links:
    """Read and verify the links. Raises StoreError, also if the file is missing."""
    payload = decode_record(FileKind.LINKS, location.read(LINKS), LINKS)
    fields = FieldReader(LINKS, payload, "links")
    columns = ModelColumns.decode(fields.read_nested("columns"))
    logs = tuple(
        LogLink(Path(os.fsdecode(log.read_bytes())), log.read_str(), log.read_bool())
        for log in fields.read_entries("log", 3)
    )
    stores = tuple(
        (store.read_str(), os.fsdecode(store.read_bytes()))
        for store in fields.read_entries("store", 2)
    )
    return Links(columns, logs, stores, os.fsdecode(fields.read_bytes())).seen_from(location)


def write_links(location: Location, links: Links) -> None:
    """Atomically replace a store's links. Raises StoreUnavailableError."""
    fields: list[object] = [
        links.columns.encode(),
        [[os.fsencode(log.folder), log.host, log.owns_all_streams] for log in links.logs],
        [[name, os.fsencode(url)] for name, url in links.stores],
        os.fsencode(links.store),
    ]
    location.write(LINKS, [encode_record(FileKind.LINKS, fields)])
