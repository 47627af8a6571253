"""Location: reads, writes, lists and deletes the files of a store. Nothing else touches them.

A file exists whole or not at all, whatever happens to its writer, and no name leads out of the
store. ps.store.local is a folder (a path or file://); ps.store.remote is any other fsspec URL
(memory://, s3://, gs://). ps.store.opening chooses between them.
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
    from collections.abc import Iterable
    from contextlib import AbstractContextManager

Buffer = bytes | bytearray | memoryview

# A call to a remote store fails after this time, plus a second for every MiB moved.
DEADLINE_S = 60.0
# Part of the name of every file while it is written; no finished file has it.
UNFINISHED = ".tmp-"

_NAME_PART = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")


@dataclass(frozen=True, slots=True)
class FileInfo:
    """A file of a store. name: relative to the store. modified_us: 0 if the store does not say."""

    name: str
    size: int
    modified_us: int


Listing = list[FileInfo]


class FileWriter(Protocol):
    """Writes a file piece by piece."""

    def write(self, data: Buffer) -> None:
        """Append; the buffer may be reused at once. Raises StoreUnavailableError."""
        ...


class Location(ABC):
    """A place that holds a store. Safe to use from several threads.

    url: for people, without credentials. Every method raises StoreUnavailableError if the store fails or does not answer in time, with
    the file's name and advice; FileMissingError if a file to be read does not exist; StoreError if
    the name is not allowed.
    """

    url: str
    is_local: bool

    @abstractmethod
    def read(self, name: str) -> bytes:
        """A whole file."""

    @abstractmethod
    def read_range(self, name: str, offset: int, size: int) -> bytes:
        """`size` bytes from `offset`; fewer, or none, if the file ends before."""

    def read_into(self, name: str, offset: int, buffer: memoryview) -> int:
        """Fill the writable buffer from `offset`; the number of bytes read."""
        data = self.read_range(name, offset, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    @abstractmethod
    def size(self, name: str) -> int:
        """A file's size in bytes."""

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Write a small file exclusively; False if it exists. Of several callers one succeeds."""

    @abstractmethod
    def writer(self, name: str) -> AbstractContextManager[FileWriter]:
        """A context that writes a file piece by piece, and replaces a file of that name atomically.

        The file appears, durable, when the context is left; if it is left by an exception, nothing
        changes.
        """

    @abstractmethod
    def list(self, folder: str = "") -> Listing:
        """The finished files in a folder and below, by name; empty if there is no such folder."""

    @abstractmethod
    def list_unfinished(self) -> Listing:
        """Files that other processes are writing, or that dead writers left behind."""

    @abstractmethod
    def delete(self, names: Iterable[str]) -> None:
        """Delete files, durably; a file that does not exist is no error."""

    def write(self, name: str, parts: Iterable[Buffer]) -> None:
        """Write a file from its parts, atomically: see writer()."""
        with self.writer(name) as out:
            for part in parts:
                out.write(part)

    @abstractmethod
    def is_within(self, other: Location) -> bool:
        """Whether files of this location are files of the other's folder, or of any store around it."""

    def why_empty(self) -> str:
        """Why no file of a store may be here, for a message."""
        return "nothing was ever written there"

    def full_name(self, name: str) -> str:
        """A file's path or URL, for people."""
        return f"{self.url}/{name}"


def check_name(name: str) -> list[str]:
    """The parts of a file's name. Raises StoreError if it could lead out of the store."""
    parts = name.split("/")
    if not all(_NAME_PART.fullmatch(part) for part in parts):
        raise StoreError(
            f"{name!r} cannot be a file of a store: use letters, digits, dots and dashes, with / "
            "between folders; nothing was read or written"
        )
    return parts


# Temporary names in use. Their process number does not show whether the writer lives: in a
# container every start may have the same one.
_COUNTER = itertools.count()
_writing: set[str] = set()


def name_beside(name: str) -> str:
    """A temporary name for a file that is about to be written; in use until forget().

    It is unique in this process, and unlikely to be used by another.
    """
    beside = f"{name}{UNFINISHED}{os.getpid()}-{next(_COUNTER)}"
    _writing.add(_own_part(beside))
    return beside


def forget(beside: str) -> None:
    """The temporary name is in use no longer: the file was renamed, deleted or given up."""
    _writing.discard(_own_part(beside))


def is_left_behind(name: str) -> bool:
    """Whether a file is unfinished, and not being written by this process."""
    return UNFINISHED in name and _own_part(name) not in _writing


def _own_part(name: str) -> str:
    return name.rpartition(UNFINISHED)[2]
