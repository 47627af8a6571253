"""The identity file, which records a store's layout version, and the markers that tell a store from its copies."""

from __future__ import annotations

import secrets
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError, StoreError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.location import release_temporary_name, reserve_temporary_name
from trilith.ps.store.names import IDENTITY

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# The version of the folder layout (ps.store.names) and of the meaning of manifests.
LAYOUT_VERSION = 1
# On a busy machine, an object store's client takes seconds to import.
MARKER_DEADLINE_S = 20.0


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """A store's layout version, and the time at which its first writer opened it."""

    layout_version: int
    created_us: int


def read_identity(location: Location) -> StoreIdentity | None:
    """Return the store's identity, or None if the folder is not a store yet.

    Raises ForeignFileError for another layout version, CorruptFileError or StoreUnavailableError.
    """
    try:
        payload = decode_record(FileKind.IDENTITY, location.read(IDENTITY), IDENTITY)
    except FileMissingError:
        return None
    fields = FieldReader(IDENTITY, payload, "identity", 2)
    identity = StoreIdentity(fields.read_int(), fields.read_time_us())
    if identity.layout_version != LAYOUT_VERSION:
        raise ForeignFileError(IDENTITY, identity.layout_version, LAYOUT_VERSION)
    return identity


def ensure_identity(location: Location, now_us: int) -> None:
    """Write the identity if it is missing or corrupt. Raises ForeignFileError or StoreUnavailableError."""
    try:
        if read_identity(location) is not None:
            return
    except CorruptFileError:
        # Rewriting the file loses nothing important.
        pass
    location.write(IDENTITY, [encode_record(FileKind.IDENTITY, [LAYOUT_VERSION, now_us])])


def write_marker(location: Location) -> str:
    """Write an empty file that no earlier copy of the folder has, and return its name. Raises StoreError.

    The name is that of a temporary file, so listings omit it, and pruning deletes it if this process dies.
    """
    name = reserve_temporary_name(f"marker-{secrets.token_hex(8)}")
    location.write(name, [])
    return name


def marker_fault(location: Location, name: str) -> str | None:
    """Return why this machine does not find a marker, or None if it does."""
    try:
        location.size(name)
    except FileMissingError:
        return "it lacks that folder, or has its own copy"
    except StoreError as error:
        return str(error)
    return None


def remove_marker(location: Location, name: str) -> None:
    release_temporary_name(name)
    with suppress(StoreError):
        location.delete([name])
