"""A cross-process compile lock: one process compiles a kernel, and the others wait and load it."""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

# Longer than any kernel takes to compile, even on a busy machine. After this, a waiter compiles it too.
_TIMEOUT_S = 120.0
_POLL_S = 0.02


def compile_under_lock(dispatcher: Any) -> None:
    """Make a disk-caching numba dispatcher compile under a cross-process lock.

    Otherwise each process of a starting job would spend a minute compiling the same kernels. This cannot
    deadlock, because numba compiles in one thread per process and kernels have no call cycles.
    """
    cache, compiler = dispatcher._cache, dispatcher._compiler  # noqa: SLF001  numba has no public names for them
    compile_alone, save = compiler.compile, cache.save_overload

    def compile_or_load(types: Any, return_type: Any) -> Any:
        with _turn(Path(cache._cache_file._index_path)):  # noqa: SLF001
            found = cache.load_overload(types, dispatcher.targetctx)
            if found is None:
                found = compile_alone(types, return_type)
                save(types, found)
            else:
                dispatcher.targetctx.insert_user_function(
                    found.entry_point, found.fndesc, [found.library]
                )
        return found

    compiler.compile = compile_or_load
    # numba would save the result of compile() again, but it is already saved.
    cache.save_overload = _leave_it


def _leave_it(types: Any, compiled: Any) -> None:
    del types, compiled


@contextmanager
def _turn(index: Path) -> Iterator[None]:
    """Hold an exclusive lock for a cache index file, or run unlocked if its directory is not writable."""
    lock = index.with_suffix(".lock")
    fd = -1
    with suppress(OSError):
        lock.parent.mkdir(parents=True, exist_ok=True)
        fd = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if fd < 0:
        yield
        return
    try:
        _wait_for(fd)
        yield
    finally:
        # Waiters already have the file open. A later process creates a new one and finds the kernel cached.
        with suppress(OSError):
            lock.unlink()
        os.close(fd)


def _wait_for(fd: int) -> None:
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
