"""The memory for one table's rows: reserved up front, committed on use, and optionally shared.

The memory holds a header, two index buffers and the rows. The index is a hash table of cache *lines*, each with
PLACES entries. One buffer is in use, and the index is rebuilt into the other when it grows. Each row occupies a
*slot* of `stride` 32-bit words.
"""

from __future__ import annotations

import itertools
import mmap
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import SpecError
from trilith.base.system import discard_pages, has_memory_files, memory_file, prefer_huge_pages
from trilith.ps.pages import HUGE_PAGE_BYTES, reserve_memory, round_up_to_huge_pages
from trilith.serving.kernels.layout import HEADER_WORDS, PLACES, RowArrays

if TYPE_CHECKING:
    from trilith.base.arrays import U8

_WORD_BYTES = 4
_ENTRY_BYTES = 8
# The load factor at which the index grows. Late rows overflow their home lines and are often the most read.
# At 7/8, reading 735 rows took 1.4 times as long.
_FULL = 3 / 4
_LEAST_LINES = 2
_numbers = itertools.count()


def index_lines_for_rows(rows: int) -> int:
    """Return the number of index buckets (cache lines) needed to hold `rows` rows without growing."""
    return max(_LEAST_LINES, int(rows / (_FULL * PLACES)) + 1)


def max_index_entries(lines: int) -> int:
    """Return how many entries an index with `lines` buckets may use before it must grow."""
    return int(lines * PLACES * _FULL)


@dataclass(frozen=True, slots=True)
class _RegionSizes:
    """The sizes in bytes of a table's header, index and rows, each rounded up to whole huge pages."""

    header: int
    index: int
    rows: int
    capacity_rows: int

    @classmethod
    def for_capacity(cls, capacity_rows: int, stride: int) -> Self:
        """Compute the sizes for a table of `capacity_rows` rows, with two index buffers and space to grow."""
        # Each of the two buffers can hold twice the lines that a full table needs.
        buffer_lines = 2 * index_lines_for_rows(capacity_rows)
        index = 2 * round_up_to_huge_pages(buffer_lines * PLACES * _ENTRY_BYTES)
        # Slot 0 means none, and an update writes one extra slot before it frees the old one.
        rows = round_up_to_huge_pages((capacity_rows + 2) * stride * _WORD_BYTES)
        return cls(HUGE_PAGE_BYTES, index, rows, capacity_rows)

    @property
    def total(self) -> int:
        return self.header + self.index + self.rows


class RowMemory:
    """The arrays of one table and their memory mapping.

    fd: The in-memory file that other processes can map, or None if the memory is private.
    number: An ID that is never reused within this process.
    """

    def __init__(self, whole: U8, areas: _RegionSizes, fd: int | None) -> None:
        self.number = next(_numbers)
        self.capacity_rows = areas.capacity_rows
        rows_at = areas.header + areas.index
        rows = whole[rows_at : rows_at + areas.rows]
        self.fd = fd
        # The header's words are int64. The last four arrays are views of the same rows, in different types.
        self.arrays = RowArrays(
            header=whole[: HEADER_WORDS * 8].view(np.int64),
            entries=whole[areas.header : rows_at].view(np.uint64),
            words=rows.view(np.uint32),
            floats=rows.view(np.float32),
            halves=rows.view(np.uint16),
            octets=rows,
        )

    def __getstate__(self) -> object:
        raise TypeError("RowMemory is mostly reserved address space; copy its TableStore instead")

    def __del__(self) -> None:
        """Close the file. Other processes keep their mappings."""
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None

    @classmethod
    def create_private(cls, capacity_rows: int, stride: int) -> Self:
        """Reserve zeroed private memory. Raises SpecError if there is not enough address space."""
        areas = _RegionSizes.for_capacity(capacity_rows, stride)
        return cls(reserve_memory(areas.total), areas, fd=None)

    @classmethod
    def create_shared(cls, capacity_rows: int, stride: int) -> Self:
        """Reserve zeroed memory that other processes can attach to. Raises SpecError."""
        areas = _RegionSizes.for_capacity(capacity_rows, stride)
        if not has_memory_files():
            raise SpecError("serve.processes above 1 needs Linux's memory files; set it to 1")
        # A memfd has no name, so a crash leaves nothing behind, and the /dev/shm limit does not apply.
        fd = memory_file("trilith-rows")
        try:
            os.ftruncate(fd, areas.total)
            return cls(_map_shared(fd, areas.total, mmap.PROT_READ | mmap.PROT_WRITE), areas, fd)
        except BaseException:
            os.close(fd)
            raise

    @classmethod
    def attach_readonly(cls, fd: int, capacity_rows: int, stride: int) -> Self:
        """Map another process's shared memory read-only. The caller keeps `fd`. Raises SpecError."""
        areas = _RegionSizes.for_capacity(capacity_rows, stride)
        # Kernels are compiled only for writable arrays, but an actual write would crash the process.
        return cls(as_kernel_input(_map_shared(fd, areas.total, mmap.PROT_READ)), areas, fd=None)

    def discard(self, area: int, lines: int | None = None) -> None:
        """Release the index buffer number `area` (0 or 1), which then reads as zeros.

        lines: How many of its lines were in use. None releases all of it.
        """
        used = self.arrays.entries.reshape(2, -1)[area]
        if lines is not None:
            used = used[: round_up_to_huge_pages(lines * PLACES * _ENTRY_BYTES) // _ENTRY_BYTES]
        if not discard_pages(used.ctypes.data, used.nbytes, shared=self.fd is not None):
            used[:] = 0


def _map_shared(fd: int, size: int, access: int) -> U8:
    try:
        mapping = mmap.mmap(fd, size, flags=mmap.MAP_SHARED, prot=access)
    except (OSError, ValueError, OverflowError) as error:
        raise SpecError(
            f"cannot map {size:,} bytes of shared memory ({error}); lower capacity_rows"
        ) from error
    prefer_huge_pages(mapping)
    return np.frombuffer(mapping, dtype=np.uint8)
