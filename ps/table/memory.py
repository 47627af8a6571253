"""Anonymous memory that is reserved once, never moves, and is committed when first touched."""

from __future__ import annotations

import ctypes
import mmap
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import U8

# Linux's MAP_NORESERVE, which the mmap module lacks. It reserves addresses without memory.
_MAP_NORESERVE = 0x4000
# Linux's MADV_POPULATE_WRITE (since 5.14), which commits pages without changing their contents.
_MADV_POPULATE_WRITE = 23
HUGE_PAGE_BYTES = 2 << 20


def reserve(size_bytes: int, *, huge_pages: bool = True) -> U8:
    """Reserve a zeroed uint8 array, rounded up to whole huge pages, that is committed on first touch.

    The mapping is freed with the array. Raises SpecError if the address space is unavailable.
    """
    rounded = -(-max(size_bytes, 1) // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE
    try:
        # Map one extra huge page, so that the array can be aligned to one.
        mapping = mmap.mmap(-1, rounded + HUGE_PAGE_BYTES, flags=flags)
    except (OSError, ValueError, OverflowError) as error:
        raise SpecError(
            f"cannot reserve {rounded:,} bytes of address space ({error}); lower capacity_rows"
        ) from error
    if huge_pages and hasattr(mmap, "MADV_HUGEPAGE"):
        mapping.madvise(mmap.MADV_HUGEPAGE)
    whole = np.frombuffer(mapping, dtype=np.uint8)
    start = -whole.ctypes.data % HUGE_PAGE_BYTES
    return whole[start : start + rounded]


def commit(memory: npt.NDArray[Any], size_bytes: int) -> None:
    """Allocate physical pages for the first size_bytes of reserved memory, if the system supports it.

    The contents do not change, so another thread may write to the memory at the same time.
    """
    begin, end = memory.ctypes.data, memory.ctypes.data + min(size_bytes, memory.nbytes)
    # Commit one huge page at a time, because each call blocks mmap and munmap in all threads.
    for at in range(begin, end, HUGE_PAGE_BYTES):
        if not _advise(at, min(HUGE_PAGE_BYTES, end - at), _MADV_POPULATE_WRITE):
            return


def release_pages(memory: U8, kept_bytes: int) -> None:
    """Release the pages after the first kept_bytes of reserved memory, discarding their contents."""
    at = -(-kept_bytes // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    if at < memory.size:
        _advise(memory.ctypes.data + at, memory.size - at, mmap.MADV_DONTNEED)


def _advise(address: int, size_bytes: int, advice: int) -> bool:
    return not _libc().madvise(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), advice)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
