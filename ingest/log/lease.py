"""The lease of a log: the right to append to it, held by one writer at a time, and ended with its process."""

from __future__ import annotations

import fcntl
import os
import time
from typing import TYPE_CHECKING, Self

from trilith.ingest.errors import LogInUseError

if TYPE_CHECKING:
    from pathlib import Path

_NAME = "writer.lock"
# Others may write for a moment, to make an empty log.
_ATTEMPTS, _PAUSE_S = 20, 0.01


class LogLease:
    """Holds the lock of a log's folder until release()."""

    def __init__(self, folder: Path) -> None:
        """Raises LogInUseError, which names the holder; OSError."""
        self._fd = os.open(folder / _NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        attempts = 0
        while not _locked(self._fd, fcntl.LOCK_EX):
            if _locked(self._fd, fcntl.LOCK_SH):
                # Only readers hold it, while they look at what the last writer left.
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
        """Let others write; idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class NoWriter:
    """Keeps writers out while a reader looks at what the last one left. is_held: False: there is one."""

    def __init__(self, folder: Path) -> None:
        try:
            self._fd = os.open(folder / _NAME, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # a copy of a log may come without it
            self._fd = -1
        self.is_held = self._fd < 0 or _locked(self._fd, fcntl.LOCK_SH)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._fd >= 0:
            os.close(self._fd)


def _locked(fd: int, kind: int) -> bool:
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
