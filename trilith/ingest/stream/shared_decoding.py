"""Let the workers on one machine divide the decoding of a row group by columns (docs/design/sources.md#skimming).

A row group has a temporary folder, with one Arrow file for each part of its columns. The worker that locks a
part decodes it, and all workers map it into memory. The last one to release the folder deletes it.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import subprocess
import tempfile
import threading
import weakref
from collections import deque
from contextlib import suppress
from functools import cache
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa
from xxhash import xxh3_128_hexdigest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    # Yields a row group's batches with some of its columns.
    Decode = Callable[[], Iterator[pa.RecordBatch]]

logger = logging.getLogger(__name__)

# Workers read ahead by different amounts, so each keeps the row groups of this many rows for the others.
_KEPT_ROWS = 1 << 20
# The temporary folder may be in memory. These limit one row group, and the earlier ones that are kept.
_MOST_BYTES = 512 << 20
_KEPT_BYTES = 256 << 20
# A worker waits up to ten seconds for the parts that others are decoding.
_POLL_S = 0.01
_POLLS = 1_000


class _Lease:
    """A shared lock that keeps a row group's folder until this object is freed.

    `rows` and `size_bytes` describe the row group. The size is 0 until all its parts have been decoded.
    """

    def __init__(self, folder: Path, rows: int) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.rows = rows
        handle = os.open(folder, os.O_RDONLY)
        self.size_bytes = 0
        weakref.finalize(self, _release, folder, handle)
        fcntl.flock(handle, fcntl.LOCK_SH)


def _release(folder: Path, handle: int) -> None:
    """Unlock a folder, and delete it if an exclusive lock shows that no other worker holds it."""
    fcntl.flock(handle, fcntl.LOCK_UN)
    with suppress(OSError):
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(folder)
    os.close(handle)


@cache
def _empty_after_exit(root: Path, _pid: int) -> None:
    """Have a shell empty `root` when this process ends, even by SIGKILL. Other workers then decode again.

    The shell blocks on a pipe whose writing end stays open until this process ends. `_pid` is part of the cache
    key, so that each process starts one shell.
    """
    # The shell runs in the background, because Ray kills an actor's children together with it.
    command = ["/bin/sh", "-c", "exec 3<&0 >/dev/null 2>&1; (read line <&3; rm -rf ./*) &"]
    reading_end, _open_until_exit = os.pipe()
    with suppress(OSError), os.fdopen(reading_end) as pipe:
        subprocess.call(command, stdin=pipe, cwd=root, start_new_session=True)  # noqa: S603


class SharedDecoding:
    """One worker's access to the decoded row groups on its machine. Not thread-safe."""

    def __init__(self) -> None:
        # The leases are in the order of reading. Dropping one frees it, which releases its folder.
        self._leases: deque[_Lease] = deque()
        self._has_failed = False

    def read(self, key: object, rows: int, parts: Sequence[Decode]) -> pa.Table | None:
        """Return the columns of all parts, or None if the caller must decode them. `key` identifies their content."""
        if self._has_failed:
            return None
        try:
            lease = self._lease_folder(xxh3_128_hexdigest(ascii(key).encode()), rows)
            files = {lease.folder / str(number): part for number, part in enumerate(parts)}
            pending = list(files)
            for _ in range(_POLLS):
                pending = [file for file in pending if not _try_to_write(file, files[file])]
                if not pending:
                    table = _join_columns(list(files))
                    lease.size_bytes = table.nbytes
                    return table
                threading.Event().wait(_POLL_S)
        except FileNotFoundError, pa.ArrowException:
            pass  # the folder was just released, or the data has a fault that the caller will report
        except OSError as error:
            self._has_failed = True
            self.close()
            logger.warning(
                "this worker decodes all columns itself, because it cannot share them in TMPDIR: %s",
                str(error),
            )
        return None

    def close(self) -> None:
        """Release the row groups. Tables that were returned stay valid."""
        self._leases = deque()

    def _lease_folder(self, name: str, rows: int) -> _Lease:
        """Lease a row group's folder, and drop old leases. Raises PermissionError if the root folder is not private."""
        root = Path(tempfile.gettempdir(), f"trilith-decoded-{os.getuid()}")
        root.mkdir(0o700, exist_ok=True)
        status = root.lstat()
        if status.st_uid != os.getuid() or status.st_mode & 0o077:
            raise PermissionError(f"other users have access to {root}")

        _empty_after_exit(root, os.getpid())
        if not self._leases:
            for left_over in root.iterdir():  # the machine may have crashed
                with suppress(FileNotFoundError):
                    _release(left_over, os.open(left_over, os.O_RDONLY))

        # Drop the oldest lease while the others cover enough rows, or while all together are too large.
        kept = self._leases
        while (
            sum(lease.rows for lease in list(kept)[1:]) >= _KEPT_ROWS
            or sum(lease.size_bytes for lease in kept) > _KEPT_BYTES
        ):
            kept.popleft()
        kept.append(_Lease(root / name, rows))
        return kept[-1]


def _try_to_write(file: Path, decode: Decode) -> bool:
    """Decode a part unless another worker is doing so. Return whether its file exists."""
    if file.exists():
        return True
    with file.with_suffix(".lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False

        # Another worker may have finished before this one got the lock. The rename publishes only a complete file.
        if not file.exists():
            batches = decode()
            first = next(batches)
            handle, partial = tempfile.mkstemp(dir=file.parent)
            with os.fdopen(handle, "wb") as sink, pa.ipc.new_stream(sink, first.schema) as writer:
                for batch in chain([first], batches):
                    if _folder_bytes(file.parent) + batch.nbytes > _MOST_BYTES:
                        raise OSError(
                            f"a row group exceeds {_MOST_BYTES >> 20} MiB; write smaller ones"
                        )
                    writer.write_batch(batch)
            Path(partial).rename(file)
    return True


def _folder_bytes(folder: Path) -> int:
    total = 0
    for entry in list(os.scandir(folder)):
        with suppress(FileNotFoundError):  # another worker has renamed it
            total += entry.stat().st_size
    return total


def _join_columns(files: Sequence[Path]) -> pa.Table:
    tables = []
    for file in files:
        with pa.memory_map(str(file)) as mapped:
            tables.append(pa.ipc.open_stream(mapped).read_all())
    schema = pa.schema(
        [table.field(index) for table in tables for index in range(table.num_columns)]
    )
    return pa.Table.from_arrays(
        [column for table in tables for column in table.columns], schema=schema
    )
