"""Selection of an Iceberg table's current metadata file when only its folder is known, without a catalog."""

from __future__ import annotations

import gzip
import json
import logging
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import redact_url
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.file_access.table_logs import ICEBERG_LOG, list_metadata_files

if TYPE_CHECKING:
    from collections.abc import Mapping

logger = logging.getLogger(__name__)

NAME_THE_VERSION = "Set source.catalog, or set source.path to the current metadata file"
# A table without a catalog commits by creating v12.metadata.json. A catalog points to 00012-<uuid>.metadata.json.
_FILE_SYSTEM_VERSION = re.compile(r"v[0-9]+\.")
_NUMBER = re.compile(r"v?([0-9]+)[-.]")
_GZIP = b"\x1f\x8b"


@dataclass(frozen=True, slots=True)
class _MetadataVersion:
    """An Iceberg metadata file.

    table: The table's UUID, which changes if the table is dropped and created again.
    snapshot, snapshots: The IDs of the current snapshot, and of all that the file lists.
    earlier: The names of the file's predecessors, with their times in milliseconds.
    """

    name: str
    table: str | None
    written_ms: int
    snapshot: int | None
    snapshots: frozenset[int]
    earlier: Mapping[str, int]

    def supersedes(self, other: _MetadataVersion) -> bool:
        """Return whether this metadata file replaces `other`, an older metadata file of the same table.

        It does if it lists `other` as a predecessor, has a higher version number, or contains the current snapshot
        of `other`. It also does if `other` has no snapshot, which Iceberg writes as null or -1.
        """
        return (
            other.name in self.earlier
            or _version_number(other.name) < _version_number(self.name)
            or other.snapshot in (None, -1)
            or other.snapshot in self.snapshots
        )


def decode_metadata(content: bytes) -> str:
    """Decode a metadata file, which may be compressed."""
    return (gzip.decompress(content) if content.startswith(_GZIP) else content).decode()


def current_metadata_path(filesystem: Any, folder: str) -> str:
    """Return the path of the current metadata file, with a warning if only the catalog could confirm it.

    Raises SourceSpecError if several files could be current.
    """
    log = f"{folder}/{ICEBERG_LOG}"
    filesystem.invalidate_cache()
    names = [path.rpartition("/")[2] for path in list_metadata_files(filesystem, folder)]
    names.sort(key=lambda name: (_version_number(name), name), reverse=True)
    if all(map(_FILE_SYSTEM_VERSION.match, names)):
        # The hint is written after the commit, and can lag behind.
        return f"{log}/{names[0]}"

    name = _read_version_hint(filesystem, log, names)
    if name is None or _version_number(name) < _version_number(names[0]):
        reason = (
            "version-hint.text names it, but newer files exist" if name else "it is the newest file"
        )
        name = name or _newest_metadata_file(filesystem, log, names)
        logger.warning(
            "Reading the Iceberg table %s at metadata file %s: %s. Only the table's catalog knows which version is "
            "committed. %s",
            redact_url(folder),
            name,
            reason,
            NAME_THE_VERSION,
        )
    return f"{log}/{name}"


def _read_version_hint(filesystem: Any, log: str, names: list[str]) -> str | None:
    """Return the metadata file named in version-hint.text, or None if there is no such file."""
    path = f"{log}/version-hint.text"
    hint = filesystem.cat_file(path).decode().strip() if filesystem.isfile(path) else None
    return next((name for name in names if name in (hint, f"{hint}.metadata.json")), None)


def _newest_metadata_file(filesystem: Any, log: str, names: list[str]) -> str:
    """Return the name of the newest metadata file. `names` is sorted by version number, highest first.

    Raises SourceSpecError unless the newest file clearly replaces all others.
    """
    versions = []
    superseded = set[str]()
    for name in names:
        if name not in superseded:
            versions.append(_read_version(filesystem, log, name))
            superseded.update(versions[-1].earlier)

    # A head is a version that no other version lists as its predecessor.
    heads = [version for version in versions if version.name not in superseded]
    newest = max(
        heads,
        key=lambda version: (
            version.written_ms,
            _version_number(version.name),
            len(version.snapshots),
        ),
    )
    same_table = [version for version in versions if version.table == newest.table]
    created_ms = min(
        time for version in same_table for time in (version.written_ms, *version.earlier.values())
    )

    for other in heads:
        # A table with another UUID was dropped if it ended before this one began.
        is_past = (
            newest.supersedes(other)
            if other.table == newest.table
            else other.written_ms < created_ms
        )
        if other is not newest and not is_past:
            raise SourceSpecError(
                f"either {newest.name} or {other.name} could be the table's current metadata file. "
                f"{NAME_THE_VERSION}"
            )
    return newest.name


def _read_version(filesystem: Any, log: str, name: str) -> _MetadataVersion:
    metadata = json.loads(decode_metadata(filesystem.cat_file(f"{log}/{name}")))
    return _MetadataVersion(
        name=name,
        table=metadata.get("table-uuid"),
        written_ms=metadata["last-updated-ms"],
        snapshot=metadata.get("current-snapshot-id"),
        snapshots=frozenset(
            snapshot["snapshot-id"] for snapshot in metadata.get("snapshots") or ()
        ),
        earlier={
            entry["metadata-file"].rpartition("/")[2]: entry["timestamp-ms"]
            for entry in metadata.get("metadata-log") or ()
        },
    )


def _version_number(name: str) -> int:
    """Return 12 for "v12.metadata.json" or "00012-<uuid>.metadata.json", and -1 for a name without a number."""
    match = _NUMBER.match(name)
    return int(match[1]) if match else -1
