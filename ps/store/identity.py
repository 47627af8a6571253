"""The identity of a store: the record that makes a folder a store of one layout version."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError
from trilith.ps.store.envelope import Kind, open_record, seal_record
from trilith.ps.store.fields import Fields
from trilith.ps.store.names import IDENTITY

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# Version of the folders and names (ps.store.names), and of the meaning of manifests.
LAYOUT_VERSION = 1


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """created_us: when the first writer took the store."""

    layout_version: int
    created_us: int


def read_identity(location: Location) -> StoreIdentity | None:
    """The store's identity; None if the folder is no store yet.

    Raises ForeignFileError if the store has another layout version, CorruptFileError if the record
    is damaged, StoreUnavailableError.
    """
    try:
        payload = open_record(Kind.IDENTITY, location.read(IDENTITY), IDENTITY)
    except FileMissingError:
        return None
    fields = Fields(IDENTITY, payload, "identity", 2)
    identity = StoreIdentity(fields.integer(), fields.time_us())
    if identity.layout_version != LAYOUT_VERSION:
        raise ForeignFileError(IDENTITY, identity.layout_version, LAYOUT_VERSION)
    return identity


def ensure_identity(location: Location, now_us: int) -> None:
    """Write the identity if it is missing or damaged.

    Raises ForeignFileError, StoreUnavailableError.
    """
    try:
        if read_identity(location) is not None:
            return
    except CorruptFileError:
        # Nothing in it is lost by writing it anew.
        pass
    location.write(IDENTITY, [seal_record(Kind.IDENTITY, [LAYOUT_VERSION, now_us])])
