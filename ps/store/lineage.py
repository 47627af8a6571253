"""Tell whether a store still continues the checkpoints that a reader has seen in it.

Model versions cannot tell, because they start again in a store that is deleted and trained again, and repeat in a
restored backup. The content of a manifest can, and so can the store's identity together with its current writer.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import CorruptFileError, FileMissingError, StoreError
from trilith.base.redaction import redact_url
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.formats.envelope import CHECKSUM_BYTES
from trilith.ps.store.inventory import age_sort_key
from trilith.ps.store.manifest import decode_manifest
from trilith.ps.store.names import manifest_name
from trilith.ps.store.opening import open_unchecked
from trilith.ps.store.records.identity import read_identity
from trilith.ps.store.records.lease_record import newest_lease

if TYPE_CHECKING:
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.records.identity import StoreIdentity


class StoreReplacedError(StoreError):
    """A store no longer continues the checkpoints that a reader has seen."""

    def __init__(self, url: str) -> None:
        super().__init__(f"store {redact_url(url)} has been deleted or replaced")


class _Origin(NamedTuple):
    """A store's identity, and the random ID of the process that last held its lease. None means unknown."""

    identity: StoreIdentity | None
    writer: str | None


class _Seen(NamedTuple):
    """A checkpoint, with the offset and the bytes of its manifest's checksum."""

    at: Cursor
    checksum_offset: int
    checksum: bytes
    origin: _Origin


class Lineage:
    """The newest checkpoint that a reader has seen in a store. Not thread-safe.

    url: The URL from which `location` was opened. A symbolic link in it may lead to another store later.
    applies_updates: Whether the reader applies later checkpoints to its weights. If another writer has pruned the last
        checkpoint seen, nothing proves that its checkpoints continue that one, so such a reader must start again.
    """

    def __init__(self, location: Location, url: str, *, applies_updates: bool = True) -> None:
        self._url = url
        self._location = location
        self._applies_updates = applies_updates
        self._seen: _Seen | None = None
        # Once this is set, it stays set, and the reader needs a new object for the new model.
        self.is_broken = False

    def advance(self, newest: Manifest | None) -> None:
        """Record the store's newest checkpoint. Raises StoreReplacedError, or another StoreError."""
        seen = self._seen
        if not self.is_broken and seen is not None:
            self.is_broken = self._is_relinked() or not self._is_continued(seen, newest)
        if self.is_broken:
            raise StoreReplacedError(self._url)

        if newest is not None and (seen is None or age_sort_key(newest.at) > age_sort_key(seen.at)):
            with suppress(FileMissingError):  # the checkpoint has been pruned already
                self._seen = self._describe(newest.at)

    def _is_relinked(self) -> bool:
        # A local store resolves its links when it is opened.
        if not isinstance(self._location, LocalLocation):
            return False
        return open_unchecked(self._url).url != self._location.url

    def _is_continued(self, seen: _Seen, newest: Manifest | None) -> bool:
        name = manifest_name(seen.at)
        try:
            checksum = self._location.read_range(name, seen.checksum_offset, CHECKSUM_BYTES)
            if checksum == seen.checksum:
                return True
            decode_manifest(self._location.read(name), name)
        except (FileMissingError, CorruptFileError) as error:
            return self._is_only_lost(seen, newest, is_deleted=isinstance(error, FileMissingError))
        return False  # another checkpoint has the same name

    def _is_only_lost(self, seen: _Seen, newest: Manifest | None, *, is_deleted: bool) -> bool:
        """Return whether pruning or damage explains that the manifest of the last checkpoint seen is gone."""
        origin = self._read_origin()
        is_other_store = origin.identity != seen.origin.identity
        is_other_writer = origin.writer != seen.origin.writer
        # Pruning never deletes the newest checkpoint, so an older one comes from a backup.
        is_older = newest is not None and age_sort_key(newest.at) < age_sort_key(seen.at)
        is_backup = is_deleted and is_older
        return not (is_other_store or is_backup or (is_other_writer and self._applies_updates))

    def _describe(self, at: Cursor) -> _Seen:
        name = manifest_name(at)
        offset = max(0, self._location.size(name) - CHECKSUM_BYTES)
        checksum = self._location.read_range(name, offset, CHECKSUM_BYTES)
        # Each generation has one writer, which saves most reads of the origin.
        seen = self._seen
        if seen is not None and seen.at.generation == at.generation:
            return _Seen(at, offset, checksum, seen.origin)
        return _Seen(at, offset, checksum, self._read_origin())

    def _read_origin(self) -> _Origin:
        identity = None
        with suppress(CorruptFileError):
            identity = read_identity(self._location)
        _, lease = newest_lease(self._location)
        return _Origin(identity, None if lease is None else lease.holder.nonce)
