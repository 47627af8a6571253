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

    manifest: Manifest
    checksum_offset: int
    checksum: bytes
    origin: _Origin


class Lineage:
    """The newest checkpoint that a reader has seen in a store. Not thread-safe.

    url: The URL from which `location` was opened. A symbolic link in it may lead to another store later.
    applies_updates: Whether the reader applies later checkpoints to its weights. If another writer has pruned the last
        checkpoint seen, nothing proves that its updates continue that one, so such a reader must start again.
    """

    def __init__(self, location: Location, url: str, *, applies_updates: bool = True) -> None:
        self._url = url
        self._location = location
        self._applies_updates = applies_updates
        self._seen: _Seen | None = None
        # Once this is set, it stays set, and the reader needs a new object for the new model.
        self.is_broken = False

    @property
    def store_created_us(self) -> int:
        """The creation time of the store that had the last checkpoint seen, or 0 if it is unknown. Thread-safe."""
        seen = self._seen
        identity = None if seen is None else seen.origin.identity
        return 0 if identity is None else identity.created_us

    def advance(self, newest: Manifest | None) -> None:
        """Record the store's newest checkpoint. Raises StoreReplacedError, or another StoreError."""
        seen = self._seen
        if not self.is_broken and seen is not None:
            self.is_broken = self._is_relinked() or not self._is_continued(seen, newest)
        if self.is_broken:
            raise StoreReplacedError(self._url)

        if newest is not None and (seen is None or _is_older(seen.manifest, newest)):
            with suppress(FileMissingError):  # the checkpoint has been pruned already
                self._seen = self._describe(newest)

    def _is_relinked(self) -> bool:
        # A local store resolves its links when it is opened.
        if not isinstance(self._location, LocalLocation):
            return False
        return open_unchecked(self._url).url != self._location.url

    def _is_continued(self, seen: _Seen, newest: Manifest | None) -> bool:
        name = manifest_name(seen.manifest.at)
        try:
            checksum = self._location.read_range(name, seen.checksum_offset, CHECKSUM_BYTES)
            if checksum == seen.checksum:
                return True
            stored = decode_manifest(self._location.read(name), name)
            # Erasing deleted IDs rewrites a manifest's metrics. Any other change makes it another checkpoint.
            if (stored.created_us, stored.shards) != (
                seen.manifest.created_us,
                seen.manifest.shards,
            ):
                return False
            self._seen = self._describe(stored)
        except (FileMissingError, CorruptFileError) as error:
            return self._is_only_lost(seen, newest, is_deleted=isinstance(error, FileMissingError))
        return True

    def _is_only_lost(self, seen: _Seen, newest: Manifest | None, *, is_deleted: bool) -> bool:
        """Return whether pruning or damage explains that the manifest of the last checkpoint seen is gone."""
        origin = self._read_origin()
        is_other_store = origin.identity != seen.origin.identity
        # Pruning never deletes the newest checkpoint, so an older one comes from a backup.
        is_backup = is_deleted and newest is not None and _is_older(newest, seen.manifest)
        if is_other_store or is_backup:
            return False

        if origin.writer == seen.origin.writer or not self._applies_updates:
            return True
        return newest is not None and _is_later_save(newest, seen.manifest)

    def _describe(self, manifest: Manifest) -> _Seen:
        name = manifest_name(manifest.at)
        offset = max(0, self._location.size(name) - CHECKSUM_BYTES)
        checksum = self._location.read_range(name, offset, CHECKSUM_BYTES)
        # Each generation has one writer, which saves most reads of the origin.
        seen = self._seen
        if seen is not None and seen.manifest.at.generation == manifest.at.generation:
            return _Seen(manifest, offset, checksum, seen.origin)
        return _Seen(manifest, offset, checksum, self._read_origin())

    def _read_origin(self) -> _Origin:
        identity = None
        with suppress(CorruptFileError):
            identity = read_identity(self._location)
        _, lease = newest_lease(self._location)
        return _Origin(identity, None if lease is None else lease.holder.nonce)


def _is_older(manifest: Manifest, other: Manifest) -> bool:
    return age_sort_key(manifest.at) < age_sort_key(other.at)


def _is_later_save(newest: Manifest, seen: Manifest) -> bool:
    """Return whether a checkpoint is a later save of the same model, which has deleted the earlier save.

    A reader loads such a checkpoint whole, so it needs no proof that the weights continue its own.
    """
    is_whole = newest.is_self_contained and newest.at.generation > seen.at.generation
    has_same_records = all(
        newest.positions.get(partition, 0) >= offset for partition, offset in seen.positions.items()
    )
    has_same_recipe = newest.description.recipe == seen.description.recipe
    return is_whole and has_same_records and has_same_recipe and newest.model == seen.model
