"""The system calls that differ between platforms, each with its fallback (docs/design/library.md#packages)."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

IS_LINUX = sys.platform == "linux"

# Linux's constants that some Python builds lack. Other systems give these numbers other meanings.
_MAP_NORESERVE = 0x4000
_MADV_POPULATE_WRITE = 23
_MFD_CLOEXEC = 1
_PR_SET_PDEATHSIG = 1
_MADV_HUGEPAGE = 14

_MAP_FIXED = 0x10  # on Linux, macOS and the BSDs
_ANONYMOUS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS

# Fields of /proc/PID/stat, counted after the program name, which may contain spaces and parentheses.
_STATE = 0
_START_TICKS = 19


@cache
def libc_function(name: str, result: Any = ctypes.c_int) -> Any:
    """Return a function of the C library with this result type, or None if the library lacks it."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is not None:
        function.restype = result
    return function


def map_anonymous_memory(size: int) -> mmap.mmap:
    """Map private, zeroed memory whose pages are allocated on first use."""
    return mmap.mmap(-1, size, flags=_ANONYMOUS | (_MAP_NORESERVE if IS_LINUX else 0))


def prefer_huge_pages(mapping: mmap.mmap) -> None:
    with suppress(OSError):  # a kernel without huge pages
        mapping.madvise(_MADV_HUGEPAGE if IS_LINUX else mmap.MADV_NORMAL)


def commit_pages(address: int, size: int) -> bool:
    """Allocate pages without changing their contents. Return False unless this is Linux 5.14 or newer."""
    pages = ctypes.c_void_p(address), ctypes.c_size_t(size)
    return IS_LINUX and not libc_function("madvise")(*pages, _MADV_POPULATE_WRITE)


def prefetch_pages(address: int, size: int) -> None:
    """Start reading the pages of a mapped file in the background. Addresses outside a file are ignored."""
    libc_function("madvise")(ctypes.c_void_p(address), ctypes.c_size_t(size), mmap.MADV_WILLNEED)


def discard_pages(address: int, size: int, *, shared: bool = False) -> bool:
    """Free whole pages of anonymous memory, or of a `shared` memory file. Return whether they are now zero."""
    pages = ctypes.c_void_p(address), ctypes.c_size_t(size)
    if IS_LINUX:
        advice = mmap.MADV_REMOVE if shared else mmap.MADV_DONTNEED
        return not libc_function("madvise")(*pages, advice)

    # Elsewhere, MADV_DONTNEED keeps the contents, so map new pages over the old ones.
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    no_file = -1, ctypes.c_int64(0)  # the descriptor and the offset
    mapped = libc_function("mmap", ctypes.c_void_p)(
        *pages, protection, _ANONYMOUS | _MAP_FIXED, *no_file
    )
    return bool(mapped == address)


def memory_file(name: str) -> int:
    """Create a file that has no path and exists only in memory. Raises OSError."""
    # Python builds for old versions of glibc, such as conda-forge's, have no os.memfd_create.
    create = libc_function("memfd_create") if IS_LINUX else None
    if not create:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    fd: int = create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return fd


def has_memory_files() -> bool:
    """Return whether this is Linux with memory files, which process channels and shared rows need."""
    try:
        os.close(memory_file("trilith-probe"))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # a temporary shortage
    return True


def sync_file(fd: int, *, data_only: bool = False) -> None:
    """Make a file or directory survive a power loss. With `data_only`, its timestamps may be lost."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # on macOS, fsync leaves the data in the drive's cache
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise

    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def sync_folder(path: Path) -> None:
    """Make the entries of a directory survive a power loss."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def start_writeback(fd: int, offset: int, size: int) -> None:
    """Start writing a part of a file to disk, if the system supports it."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)


def is_open_for_writing(fd: int) -> bool:
    """Return whether a local process is known to have this file open for writing."""
    # Linux grants a read lease only if there is no writer, and otherwise raises BlockingIOError. A writer that arrives
    # during the lease causes a signal. It is set to SIGURG, which is ignored, because the default SIGIO would be fatal.
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except (AttributeError, OSError) as error:  # also without leases, or for another user's file
        return isinstance(error, BlockingIOError)
    return False


def physical_memory_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE


def usable_cpus() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def lower_priority(niceness: int, thread: int = 0) -> None:
    """Add to the niceness of a thread, by default this one. Only Linux has per-thread niceness."""
    if IS_LINUX:
        with suppress(OSError):  # the thread has exited, or this is not permitted
            niceness += os.getpriority(os.PRIO_PROCESS, thread)
            os.setpriority(os.PRIO_PROCESS, thread, niceness)


def set_batch_policy(thread: int, *, on: bool) -> bool:
    """Switch a thread between the default policy and SCHED_BATCH. Return whether its policy changed."""
    with suppress(AttributeError, OSError):
        old, new = (os.SCHED_OTHER, os.SCHED_BATCH) if on else (os.SCHED_BATCH, os.SCHED_OTHER)
        if os.sched_getscheduler(thread) == old:  # leave custom policies alone
            os.sched_setscheduler(thread, new, os.sched_param(0))
            return True
    return False


def exit_with_parent() -> None:
    """Have Linux kill this process when the thread that forked it ends. Its children are not affected."""
    if prctl := libc_function("prctl"):
        prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def boot_and_namespace_ids() -> tuple[str, str]:
    """Return the boot ID (or else the host name) and the PID namespace. Both are empty on Linux without /proc."""
    if not IS_LINUX:
        uuid = ctypes.create_string_buffer(64)
        size = ctypes.c_size_t(64)
        if sysctl := libc_function("sysctlbyname"):
            sysctl(b"kern.bootsessionuuid", uuid, ctypes.byref(size), None, ctypes.c_size_t(0))
        return uuid.value.decode() or os.uname().nodename, sys.platform

    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return boot, str(Path("/proc/self/ns/pid").readlink())
    except OSError:
        return "", ""


def process_start_ticks(pid: int) -> int | None:
    """Return a live process's start time in clock ticks, or None if /proc has no such process."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    return None if fields[_STATE] in {b"Z", b"X"} else int(fields[_START_TICKS])  # Z: a zombie


def is_process_alive(pid: int, started: int) -> bool | None:
    """Return whether the process with this ID, for which process_start_ticks() gave `started`, still runs.

    Only Linux has start times. Elsewhere, the result is False if no process has the ID, and otherwise None,
    because another process may have reused it.
    """
    if IS_LINUX:
        return process_start_ticks(pid) == started
    try:
        os.kill(pid, 0)  # signal 0 only checks that the process exists
    except OSError as error:
        return False if error.errno == errno.ESRCH else None
    return None
