"""The exclusive right to append to a log, held as a file lock that ends with the process."""

from __future__ import annotations

import fcntl
import os
import time
from typing import TYPE_CHECKING, Self

from trilith.ingest.errors import LogInUseError

if TYPE_CHECKING:
    from pathlib import Path

_NAME = "writer.lock"
# Another process may briefly hold the lock to create an empty log.
_ATTEMPTS = 20
_PAUSE_S = 0.01


class LogLease:
    """The writer's lock on a log's folder, held until release()."""

    def __init__(self, folder: Path) -> None:
        """Acquire the lock. Raises LogInUseError, which names the holder, or OSError."""
        self._fd = os.open(folder / _NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        attempts = 0
        while not _try_lock(self._fd, fcntl.LOCK_EX):
            if _try_lock(self._fd, fcntl.LOCK_SH):
                # Only readers hold the lock, while they inspect the last writer's tail. That counts as no attempt.
                fcntl.flock(self._fd, fcntl.LOCK_UN)
            else:
                attempts += 1
            if attempts == _ATTEMPTS:
                holder = os.pread(self._fd, 100, 0).decode(errors="replace").strip()
                self.release()
                raise LogInUseError(str(folder), holder or "another process")
            time.sleep(_PAUSE_S)
        try:
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"process {os.getpid()}\n".encode(), 0)
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class WriterExclusionLock:
    """A shared file lock that keeps writers out while a reader inspects a log.

    `is_held` is False if a writer already has the log open.
    """

    def __init__(self, folder: Path) -> None:
        try:
            self._fd = os.open(folder / _NAME, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # a copied log may lack the lock file
            self._fd = -1
        self.is_held = self._fd < 0 or _try_lock(self._fd, fcntl.LOCK_SH)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._fd >= 0:
            os.close(self._fd)


def _try_lock(fd: int, kind: int) -> bool:
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
