"""Anonymous memory that is reserved once, never moves, and is committed when first touched."""

from __future__ import annotations

import logging
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.machine import address_space_limit
from trilith.base.system import (
    commit_pages,
    discard_pages,
    map_anonymous_memory,
    prefer_huge_pages,
)

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import U8

HUGE_PAGE_BYTES = 2 << 20
# A process may hold a dozen tables, each in a shard and twice in a replica, and needs other memory too.
MOST_TABLES = 64


@cache
def address_space_per_table() -> int | None:
    """Return each table's share of the address space, or None if that is unlimited."""
    if (limit := address_space_limit()) is None:
        return None
    share_bytes = limit // MOST_TABLES
    logging.getLogger(__name__).warning(
        "ulimit or strict overcommit limits address space, so tables without capacity_rows hold %d MiB each",
        share_bytes >> 20,
    )
    return share_bytes


def reserve_memory(size_bytes: int, *, huge_pages: bool = True) -> U8:
    """Reserve a zeroed uint8 array, rounded up to whole huge pages, that is committed on first touch.

    The mapping is freed with the array. Raises SpecError if the address space is unavailable.
    """
    rounded = round_up_to_huge_pages(max(size_bytes, 1))
    try:
        # Map one extra huge page, so that the array can be aligned to one.
        mapping = map_anonymous_memory(rounded + HUGE_PAGE_BYTES)
    except (OSError, ValueError, OverflowError) as error:
        raise SpecError(
            f"cannot reserve {rounded:,} bytes of address space ({error}); lower capacity_rows or raise ulimit -v"
        ) from error
    if huge_pages:
        prefer_huge_pages(mapping)

    whole = np.frombuffer(mapping, dtype=np.uint8)
    start = -whole.ctypes.data % HUGE_PAGE_BYTES  # the distance to the next aligned address
    return whole[start : start + rounded]


def populate_pages(memory: npt.NDArray[Any], size_bytes: int) -> None:
    """Allocate physical pages for the first size_bytes of reserved memory, if the system supports it.

    The contents do not change, so another thread may write to the memory at the same time.
    """
    begin = memory.ctypes.data
    end = memory.ctypes.data + min(size_bytes, memory.nbytes)
    # Commit one huge page at a time, because each call blocks mmap and munmap in all threads.
    for address in range(begin, end, HUGE_PAGE_BYTES):
        if not commit_pages(address, min(HUGE_PAGE_BYTES, end - address)):
            return


def release_pages(memory: U8, kept_bytes: int) -> None:
    """Release the pages after the first kept_bytes of reserved memory, discarding their contents."""
    offset = round_up_to_huge_pages(kept_bytes)
    if offset < memory.size:
        discard_pages(memory.ctypes.data + offset, memory.size - offset)


def round_up_to_huge_pages(size_bytes: int) -> int:
    return -(-size_bytes // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
