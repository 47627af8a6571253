"""The identity file, which marks a folder as a checkpoint store and records its layout version."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import IDENTITY

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# The version of the folder layout (ps.store.names) and of the meaning of manifests.
LAYOUT_VERSION = 1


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
