"""File metadata that shows, without reading the file, whether its records may have changed."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh3_64_intdigest

from trilith.ingest.sources.file_access.files import is_local

if TYPE_CHECKING:
    from trilith.ingest.sources.file_access.files import DataFile

# The names under which fsspec's back ends report a value that changes with every write, the most reliable first.
_VERSION_KEYS = ("ETag", "etag", "mtime", "created")


class FileStamp(NamedTuple):
    """A file's metadata at one moment.

    identity: The inode of a local file.
    version: A value that changes with every write, such as an ETag, or None if the file system has none.
    """

    identity: object
    size_bytes: int
    version: object = None

    @property
    def digest(self) -> int:
        """A hash of the stamp, or 0 if an equal stamp does not prove that the file is unchanged."""
        return 0 if self.version is None else xxh3_64_intdigest(repr(tuple(self)).encode())

    def is_continuation_of(self, before: FileStamp, *, is_known: bool) -> bool:
        """Return whether the file seems unchanged since `before`, or seems to have only been appended to.

        is_known: Whether the file has a partition. If not, growth returns False, as the file may now be identifiable.
        """
        if self.identity != before.identity:
            return False
        if self.size_bytes == before.size_bytes and self.version != before.version:
            return False
        return self.size_bytes >= before.size_bytes if is_known else self == before


def read_stamp(file: DataFile) -> FileStamp:
    """Return a file's stamp, which is empty if the file is gone."""
    try:
        if is_local(file):
            # A program can restore the modification time, but not the time of the last change to the inode.
            stat = os.stat(file.path)  # noqa: PTH116
            return FileStamp(stat.st_ino, stat.st_size, (stat.st_mtime_ns, stat.st_ctime_ns))
        info = file.filesystem.info(file.path)
    except Exception:  # noqa: BLE001  # clients raise errors of many kinds, which opening the file reports
        return FileStamp(None, 0)
    version = next((info[key] for key in _VERSION_KEYS if info.get(key)), None)
    return FileStamp(info.get("ino"), int(info.get("size") or 0), version)
