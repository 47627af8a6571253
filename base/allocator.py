"""How this process's C library treats memory that was freed: kept for the next batch, or given back."""

from __future__ import annotations

import ctypes
import sys
from functools import cache

# glibc's names for its settings.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

# The largest that glibc takes: blocks below it are not mapped, and unmapped, one by one.
_LARGEST_KEPT_BYTES = 32 << 20
_MOST_KEPT_BYTES = 256 << 20
# As glibc begins, before it learns from what is freed.
_LARGEST_NOT_MAPPED_BYTES = 128 << 10


@cache
def keep_freed_memory() -> bool:
    """Keep up to 256 MB of freed memory of a heap rather than give it back; whether that can be set.

    Every message of a batch is new memory of a megabyte or more. Given back after use, it comes as
    zeroed pages the next time, one fault each 4 KiB: more than half of what serving a pull costs.
    For the whole process, and once; elsewhere than on glibc there is no such setting, nor need.
    """
    return _set_thresholds(_LARGEST_KEPT_BYTES, _MOST_KEPT_BYTES)


def trim_heap() -> None:
    """Give back, once, all whole pages that this process keeps of freed memory.

    For the end of rare work that takes much memory, such as loading a model: some milliseconds. Threads share heaps, so what
    that work took is often free in the middle of one, below what another thread has taken since.
    """
    if not sys.platform.startswith("linux"):
        return
    library = ctypes.CDLL(None)
    try:
        trim = library.malloc_trim
    except AttributeError:
        return
    if keep_freed_memory.cache_info().currsize and keep_freed_memory():
        _trim_end(library)
    trim(ctypes.c_size_t(0))


def _trim_end(library: ctypes.CDLL) -> None:
    """Give back what is free at the end of this thread's heap, which malloc_trim does for the main thread's alone.

    Another thread that frees memory meanwhile may give back the end of its own, too.
    """
    library.malloc.argtypes, library.malloc.restype = (ctypes.c_size_t,), ctypes.c_void_p
    library.free.argtypes, library.free.restype = (ctypes.c_void_p,), None
    library.mallopt(_M_TRIM_THRESHOLD, 0)
    try:
        # glibc looks at the end of a heap when a block of 64 KiB or more is freed there.
        library.free(library.malloc(_LARGEST_NOT_MAPPED_BYTES))
    finally:
        library.mallopt(_M_TRIM_THRESHOLD, _MOST_KEPT_BYTES)


def return_freed_memory() -> bool:
    """Give the memory of a large array back as soon as it is freed; whether that can be set.

    For processes that need much memory now and then, in threads that come and go: glibc would keep some for each of them.
    """
    return _set_thresholds(_LARGEST_NOT_MAPPED_BYTES, _LARGEST_NOT_MAPPED_BYTES)


def _set_thresholds(map_bytes: int, trim_bytes: int) -> bool:
    """From which size on blocks are mapped one by one, and how much may be free at the end of a heap."""
    if not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, map_bytes) and mallopt(_M_TRIM_THRESHOLD, trim_bytes))
