"""An LMDB file in the joiner's folder, with a map that grows and errors that say what to do."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import lmdb
import pyarrow as pa

from trilith.base.system import prefetch_pages
from trilith.ingest.errors import JoinStoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

# LMDB maps its file into memory. The map grows with the data, since address space may be limited.
_FIRST_MAP_BYTES = 64 << 20
# A scan prefetches the block around one in so many keys. A page holds at least two keys.
_BLOCK_BYTES = 128 << 10
_PREFETCH_EVERY = 8


class Database:
    """A database for one transaction at a time, in a locked folder. Its methods raise JoinStoreError."""

    def __init__(self, file: Path, *, is_temporary: bool = False) -> None:
        """Open or create the file. A temporary file starts empty, is never synced, and ends with the process.

        A permanent file has large values, so it is read ahead. A temporary file has small ones, so it is read
        page by page, except in scans. Its transactions return buffers that are valid until the next change.
        """
        self._is_temporary = is_temporary
        self._folder = file.parent
        self._transactions = 0
        # The number of transactions after which the pages that were read are released. A temporary file releases them
        # every time, because one of its transactions reads from hundreds of places.
        self._remap_every = 1 if is_temporary else 128
        size = _FIRST_MAP_BYTES // (64 if is_temporary else 1)

        with self._translate_errors(is_writing=is_temporary):
            if is_temporary:
                file.unlink(missing_ok=True)
            self._environment: Any = lmdb.open(
                str(file),
                size,
                subdir=False,
                lock=False,
                readahead=not is_temporary,
                sync=not is_temporary,
            )
            if is_temporary:
                file.unlink()

    def close(self) -> None:
        self._environment.close()

    @contextmanager
    def read_transaction(self) -> Iterator[Any]:
        """Begin a read-only transaction."""
        with (
            self._translate_errors(is_writing=False),
            self._begin_transaction(write=False) as transaction,
        ):
            yield transaction

    def write[T](self, change: Callable[[Any], T]) -> T:
        """Apply a change in one transaction, or not at all, and return its result.

        change: takes the transaction. It is called again if the map was too small.
        """
        with self._translate_errors(is_writing=True):
            while True:
                try:
                    with self._begin_transaction(write=True) as transaction:
                        return change(transaction)
                except lmdb.MapFullError:
                    self._environment.set_mapsize(2 * self._environment.info()["map_size"])

    def _begin_transaction(self, *, write: bool) -> Any:
        self._transactions += 1
        if self._transactions % self._remap_every == 0:
            # Remap the file to release the pages that were read, which count toward resident memory.
            self._environment.set_mapsize(self._environment.info()["map_size"])
        return self._environment.begin(write=write, buffers=self._is_temporary)

    @contextmanager
    def _translate_errors(self, *, is_writing: bool) -> Iterator[None]:
        try:
            yield
        except lmdb.MemoryError as error:
            raise JoinStoreError(
                f"{self._folder} does not fit into the address space of this process; its data is intact. "
                "Raise the limit (ulimit -v, or LimitAS of systemd), then start the joiner again"
            ) from error
        except (lmdb.Error, pa.ArrowInvalid, OSError) as error:
            raise JoinStoreError(
                f"{self._folder} cannot be written: {error}; free space on its disk, then restart the "
                "joiner, which resumes from its last commit"
                if is_writing
                else f"{self._folder} cannot be read: {error}. Check its disk; if the data is lost, join "
                "into a new stream of examples"
            ) from error


def keys_between(transaction: Any, first: bytes, last: bytes) -> list[bytes]:
    """Return the keys from `first` to `last`, inclusive. In a temporary file, prefetch their pages."""
    cursor = transaction.cursor()
    if not cursor.set_range(first):
        return []

    prefetched_block = 0
    keys: list[bytes] = []
    for key in cursor.iternext(keys=True, values=False):
        copied = bytes(key)
        if copied > last:
            break
        # Only a temporary file returns memoryviews. They point into the memory map, so a key's address locates its
        # page.
        if len(keys) % _PREFETCH_EVERY == 0 and isinstance(key, memoryview):
            block = pa.py_buffer(key).address // _BLOCK_BYTES * _BLOCK_BYTES
            if block != prefetched_block:
                prefetch_pages(block, _BLOCK_BYTES)
                prefetched_block = block
        keys.append(copied)
    return keys
