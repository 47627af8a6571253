"""Control whether glibc keeps freed memory for reuse or returns it to the operating system."""

from __future__ import annotations

import ctypes
from functools import cache

from trilith.base.system import libc_function

# glibc's mallopt parameter numbers.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

# The highest mmap threshold that glibc accepts. Smaller allocations come from the heap.
_MMAP_THRESHOLD_BYTES = 32 << 20
# glibc keeps up to this much free memory at the end of a heap.
_TRIM_THRESHOLD_BYTES = 256 << 20
# glibc's initial mmap threshold, before it adapts.
_INITIAL_MMAP_THRESHOLD_BYTES = 128 << 10


@cache
def keep_freed_memory() -> bool:
    """Make glibc keep up to 256 MB of freed memory per heap. Return whether the setting took effect.

    Each batch message allocates a megabyte or more. Returning that memory costs a page fault per 4 KiB on the
    next allocation, which is over half the cost of serving a pull. The setting applies to the whole process.
    """
    return _set_malloc_thresholds(_MMAP_THRESHOLD_BYTES, _TRIM_THRESHOLD_BYTES)


def trim_heap() -> None:
    """Return all free heap pages to the operating system. This takes a few milliseconds.

    Call this after rare, memory-intensive work such as loading a model. Threads share heaps, so the freed
    memory often lies in the middle of a heap, where glibc would keep it.
    """
    if (trim := libc_function("malloc_trim")) is None:
        return

    # keep_freed_memory() is cached. If it has run before, calling it changes nothing and returns its result.
    was_requested = keep_freed_memory.cache_info().currsize > 0
    if was_requested and keep_freed_memory():
        _trim_thread_heap()
    trim(ctypes.c_size_t(0))


def _trim_thread_heap() -> None:
    """Release the free end of this thread's heap, which malloc_trim does only for the main thread.

    Another thread that frees memory at the same time may trim its own heap too.
    """
    mallopt = libc_function("mallopt")
    malloc = libc_function("malloc", ctypes.c_void_p)
    mallopt(_M_TRIM_THRESHOLD, 0)
    try:
        # glibc trims a heap when a block of at least 64 KiB is freed in it.
        block = malloc(ctypes.c_size_t(_INITIAL_MMAP_THRESHOLD_BYTES))
        libc_function("free", None)(ctypes.c_void_p(block))
    finally:
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)


def _set_malloc_thresholds(map_bytes: int, trim_bytes: int) -> bool:
    """Set glibc's mmap and trim thresholds. Return whether both took effect."""
    if (mallopt := libc_function("mallopt")) is None:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, map_bytes) and mallopt(_M_TRIM_THRESHOLD, trim_bytes))
