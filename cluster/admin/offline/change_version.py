"""The version that a consumer of changes stores, and its text form."""

from __future__ import annotations

import re
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh3_64_intdigest, xxh32_digest

from trilith.base.errors import SpecError
from trilith.ps.block.block import Cursor

if TYPE_CHECKING:
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.changed_rows import Selection

# Consumers keep versions across upgrades, so another layout needs another prefix.
_PREFIX = "v1-"
_VERSION_LIKE = re.compile(rf"{_PREFIX}[\w=-]{{40,}}")
_FIELDS = struct.Struct("<7Q")
_CHECKSUM_BYTES = 4


class ChangeVersion(NamedTuple):
    """Everything that determines which rows a consumer has.

    epoch, generation: The checkpoint's ID, which another store or a restored backup may repeat.
    checkpoint, selection, deletions: The results of the digest functions below.
    erased_ids: The number of deleted IDs that were erased from the store's files.
    next_expiry_s: An event time before which none of the rows expires.
    """

    epoch: int
    generation: int
    checkpoint: int
    selection: int
    deletions: int
    erased_ids: int
    next_expiry_s: int

    @property
    def at(self) -> Cursor:
        return Cursor(self.epoch, self.generation)


def format_version(version: ChangeVersion) -> str:
    fields = _FIELDS.pack(*version)
    return _PREFIX + urlsafe_b64encode(fields + xxh32_digest(fields)).decode()


def is_version(text: str) -> bool:
    """Return whether a string is meant as a version. A folder may have the same prefix, but is much shorter."""
    return _VERSION_LIKE.fullmatch(text) is not None


def parse_version(text: object) -> ChangeVersion:
    """Parse the result of format_version(). Raises SpecError."""
    data = b""
    if isinstance(text, str) and text.startswith(_PREFIX):
        with suppress(ValueError):  # the check below reports it
            data = urlsafe_b64decode(text.removeprefix(_PREFIX))

    fields = data[:-_CHECKSUM_BYTES]
    if len(fields) != _FIELDS.size or data[-_CHECKSUM_BYTES:] != xxh32_digest(fields):
        raise SpecError(
            f"{text!r:.100} is not a version of changes; give the whole version that the last read "
            f"returned, which starts with {_PREFIX}, or start again without one"
        )
    return ChangeVersion(*_FIELDS.unpack(fields))


def checkpoint_digest(manifest: Manifest) -> int:
    """Hash the parts of a manifest that identify its checkpoint, and that no erasure or repair changes."""
    cursors = [[*chain.cursor] for chain in manifest.shards]
    return _digest([manifest.model, manifest.created_us, cursors])


def selection_digest(selection: Selection) -> int:
    return _digest(sorted(selection.items()))


def deletions_digest(deletions: Deletions) -> int:
    columns = sorted(deletions.ids.items())
    return _digest([(column, xxh3_64_intdigest(ids.tobytes())) for column, ids in columns])


def _digest(plain_data: object) -> int:
    return xxh3_64_intdigest(ascii(plain_data).encode())
