"""The interface through which all of a store's files are read, written, listed and deleted.

Writes are atomic, and no name can escape the store. ps.store.backends.local implements it for folders and file://
URLs, and ps.store.backends.remote for other fsspec URLs such as s3://. ps.store.opening chooses between them.
"""

from __future__ import annotations

import itertools
import os
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from contextlib import AbstractContextManager

Buffer = bytes | bytearray | memoryview

# The timeout of a call to a remote store, plus one second per MiB transferred.
DEADLINE_S = 60.0
# Marks the name of a file that is being written. No finished file's name contains it.
UNFINISHED = ".tmp-"

_NAME_PART = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")


@dataclass(frozen=True, slots=True)
class FileInfo:
    """A file in a store. `name` is relative to the store."""

    name: str
    size: int


Listing = list[FileInfo]


class FileWriter(Protocol):
    """A writer that appends to a file in pieces."""

    def write(self, data: Buffer) -> None:
        """Append data. The buffer may be reused immediately. Raises StoreUnavailableError."""
        ...


class Location(ABC):
    """The thread-safe file storage behind a checkpoint store. Its `url` contains no credentials.

    Methods raise StoreUnavailableError on a failure or timeout, FileMissingError when reading a missing file,
    and StoreError for an invalid name.
    """

    url: str
    is_local: bool

    @abstractmethod
    def read(self, name: str) -> bytes:
        """Return the contents of a file."""

    @abstractmethod
    def read_range(self, name: str, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset`, or fewer if the file ends first."""

    def read_into(self, name: str, offset: int, buffer: memoryview) -> int:
        """Read from `offset` into the buffer, and return the number of bytes read."""
        data = self.read_range(name, offset, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    @abstractmethod
    def size(self, name: str) -> int:
        """Return a file's size in bytes."""

    def sizes(self, names: Collection[str]) -> dict[str, int]:
        """Return the sizes of many files by name, with few requests."""
        return {name: self.size(name) for name in names}

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Create a small file exclusively. Return False if it already exists."""

    @abstractmethod
    def writer(self, name: str) -> AbstractContextManager[FileWriter]:
        """Return a context manager that writes a file in pieces, and atomically replaces any existing file.

        The file is durable once the context exits. After an exception, nothing changes.
        """

    @abstractmethod
    def list(self, folder: str = "") -> Listing:
        """List the finished files under a folder recursively, sorted by name. A missing folder is empty."""

    def list_after(self, folder: str, name: str) -> Listing:
        """List the files under a folder whose names sort after `name`. S3 does not send the others."""
        return [info for info in self.list(folder) if info.name > name]

    @abstractmethod
    def list_unfinished(self) -> Listing:
        """List the temporary files that other processes are writing or that dead writers left behind."""

    @abstractmethod
    def delete(self, names: Iterable[str]) -> None:
        """Delete files durably, ignoring those that do not exist."""

    def write(self, name: str, parts: Iterable[Buffer]) -> None:
        """Write a file atomically from its parts (see writer())."""
        with self.writer(name) as out:
            for part in parts:
                out.write(part)

    @abstractmethod
    def is_within(self, other: Location) -> bool:
        """Return whether this location is inside `other` or inside any other store."""

    def explain_why_empty(self) -> str:
        """Return the likely reason that this location has no store files, for an error message."""
        return "nothing was ever written there"

    def full_name(self, name: str) -> str:
        """Return a file's path or URL for messages."""
        return f"{self.url}/{name}"


def split_safe_name(name: str) -> list[str]:
    """Split a file name into its components. Raises StoreError if it could escape the store."""
    parts = name.split("/")
    if not all(_NAME_PART.fullmatch(part) for part in parts):
        raise StoreError(
            f"{name!r} is not a valid file name in a store; use letters, digits, dots and dashes, with "
            "/ between folders"
        )
    return parts


# A temporary name is NAME.tmp-PID-NUMBER, and this counter supplies the number.
_COUNTER = itertools.count()
# The suffixes PID-NUMBER of the files that this process is writing. The PID alone does not show whether a file's writer
# is alive, because every start of a container may get the same PID.
_writing: set[str] = set()


def reserve_temporary_name(name: str) -> str:
    """Reserve a temporary name for a file until release_temporary_name() is called.

    The name is unique within this process, and unlikely to be used by another.
    """
    temporary = f"{name}{UNFINISHED}{os.getpid()}-{next(_COUNTER)}"
    _writing.add(_temporary_suffix(temporary))
    return temporary


def release_temporary_name(temporary: str) -> None:
    """Release a name reserved by reserve_temporary_name(), once its file is renamed, deleted or abandoned."""
    _writing.discard(_temporary_suffix(temporary))


def is_orphaned_temp_file(name: str) -> bool:
    """Return whether a file is an unfinished temporary file that this process is not writing."""
    suffix = _temporary_suffix(name)
    pid, _, number = suffix.partition("-")
    is_temporary = UNFINISHED in name and pid.isdecimal() and number.isdecimal()
    return is_temporary and suffix not in _writing


def _temporary_suffix(name: str) -> str:
    return name.rpartition(UNFINISHED)[2]
