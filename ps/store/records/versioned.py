"""Records of a store that belong to no checkpoint, and that must never return to an earlier version.

Each version is a new file, and the highest version counts. A version's high bits are its writer's fencing token, so a
delayed write of a replaced coordinator has a lower version, and no effect.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, PsError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import parse_record_version, versioned_record_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

# A version's high bits are the writer's term, and its low 32 bits count that writer's changes.
_CHANGES_PER_TERM = 1 << 32
# A writer may delete the listed file before it is read.
_ATTEMPTS = 20
_POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class VersionedRecord:
    """The files of one record. Methods raise StoreError."""

    folder: str
    kind: FileKind

    def read_newer(self, location: Location, known: int) -> tuple[int, FieldReader] | None:
        """Return the highest version and its fields, or None if no version is above `known`."""
        attempts_left = _ATTEMPTS
        while (version := max(self._versions(location), default=0)) > known:
            name = versioned_record_name(self.folder, version)
            try:
                payload = decode_record(self.kind, location.read(name), name)
                return version, FieldReader(name, payload, self.folder)
            except FileMissingError:
                attempts_left -= 1
                if not attempts_left:
                    raise
            except CorruptFileError as error:
                # The folder is named after its contents, such as "deletions" or "withdrawals".
                remedy = f"restore it from a backup, or delete it and repeat the {self.folder}"
                raise CorruptFileError(name, f"the file is corrupt; {remedy}") from error
        return None

    def write(self, location: Location, fields: list[object], version: int, term: int) -> int:
        """Store a version of at least `version`, delete older ones, and return its number.

        term: The fencing token with which the writer acquired the store.
        """
        version = max(version, term * _CHANGES_PER_TERM)
        location.write(
            versioned_record_name(self.folder, version), [encode_record(self.kind, fields)]
        )
        older = (old for old in self._versions(location) if old < version)
        location.delete([versioned_record_name(self.folder, old) for old in older])
        return version

    def delete(self, location: Location, version: int) -> None:
        location.delete([versioned_record_name(self.folder, version)])

    def _versions(self, location: Location) -> list[int]:
        versions = (parse_record_version(file.name) for file in location.list(self.folder))
        return [version for version in versions if version is not None]


def poll_in_background(read: Callable[[], None], stop: threading.Event) -> None:
    """Call `read` every second until `stop` is set, for a process to which no coordinator sends a record."""

    def poll() -> None:
        is_failing = False
        while not stop.is_set():
            try:
                read()
                is_failing = False
            except PsError as error:
                if not is_failing:
                    logger.warning(
                        "cannot read new withdrawals or deletions; will retry: %s", error
                    )
                is_failing = True
            stop.wait(_POLL_S)

    threading.Thread(target=poll, name="store-records", daemon=True).start()
