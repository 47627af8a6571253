"""A cross-process compile lock: one process compiles a kernel, and the others wait and load it."""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

# Longer than any kernel takes to compile, even on a busy machine. After this, a waiter compiles it too.
_TIMEOUT_S = 120.0
_POLL_S = 0.02


@contextmanager
def compile_lock(path: Path) -> Iterator[None]:
    """Hold an exclusive lock for a kernel's cache path, or run unlocked if its directory is not writable."""
    lock = path.with_suffix(".lock")
    fd = -1
    with suppress(OSError):
        lock.parent.mkdir(parents=True, exist_ok=True)
        fd = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if fd < 0:
        yield
        return
    try:
        _wait_for_lock(fd)
        yield
    finally:
        # Waiters already have the file open. A later process creates a new one and finds the kernel cached.
        with suppress(OSError):
            lock.unlink()
        os.close(fd)


def _wait_for_lock(fd: int) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < deadline_s:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(_POLL_S)
        except OSError:  # a file system without locks
            return
        else:
            return
