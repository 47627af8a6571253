"""Memory for the rows of one table: reserved once, paid for as it is used, and open to other processes if asked."""

from __future__ import annotations

import ctypes
import itertools
import mmap
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.table.arrays import for_kernel
from trilith.ps.table.memory import reserve
from trilith.serving.kernels.layout import HEADER_WORDS, PLACES, RowArrays

if TYPE_CHECKING:
    from trilith.base.arrays import U8

_HUGE_PAGE_BYTES = 2 << 20
_WORD_BYTES = 4
_ENTRY_BYTES = 8
# Share of the entries in use at which the index grows. Rows that come late find their home lines full, and they are often
# those that are read most: at 7 of 8, reading 735 rows took 1.4 times as long.
_FULL = 3 / 4
_LEAST_LINES = 2
_numbers = itertools.count()


def lines_for(rows: int) -> int:
    """Lines of an index that takes so many rows without growing."""
    return max(_LEAST_LINES, int(rows / (_FULL * PLACES)) + 1)


def most_used(lines: int) -> int:
    """Entries that may be in use in so many lines."""
    return int(lines * PLACES * _FULL)


@dataclass(frozen=True, slots=True)
class _Areas:
    """Bytes of the three areas of a table's memory, one behind the other, each of whole huge pages."""

    header: int
    index: int
    rows: int

    @classmethod
    def of(cls, capacity_rows: int, stride: int) -> Self:
        """For so many rows. Growing leaves room, so an area of the index has twice the lines it needs."""
        index = 2 * _whole_pages(2 * lines_for(capacity_rows) * PLACES * _ENTRY_BYTES)
        # One slot has number 0, which is none; one more is written before another is free.
        rows = _whole_pages((capacity_rows + 2) * stride * _WORD_BYTES)
        return cls(_HUGE_PAGE_BYTES, index, rows)

    @property
    def total(self) -> int:
        return self.header + self.index + self.rows


class RowMemory:
    """The arrays of one table, and the mapping beneath them.

    fd: of the file in memory that other processes may map; None: this process alone has it. number: no other memory of
    this process has or had it.
    """

    def __init__(self, whole: U8, areas: _Areas, fd: int | None) -> None:
        self.number = next(_numbers)
        rows_at = areas.header + areas.index
        rows = whole[rows_at : rows_at + areas.rows]
        self.fd = fd
        self.arrays = RowArrays(
            header=whole[: HEADER_WORDS * 8].view(np.int64),
            entries=whole[areas.header : rows_at].view(np.uint64),
            words=rows.view(np.uint32),
            floats=rows.view(np.float32),
            halves=rows.view(np.uint16),
            octets=rows,
        )

    def __del__(self) -> None:
        """Close the file; what others have mapped stays with them."""
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None

    @classmethod
    def private(cls, capacity_rows: int, stride: int) -> Self:
        """Zeroed memory of this process. Raises SpecError where there are not so many addresses."""
        areas = _Areas.of(capacity_rows, stride)
        return cls(reserve(areas.total), areas, None)

    @classmethod
    def shared(cls, capacity_rows: int, stride: int) -> Self:
        """Zeroed memory that other processes can attach. Raises SpecError."""
        areas = _Areas.of(capacity_rows, stride)
        # No name, so nothing is left behind however the processes end; and no limit of /dev/shm.
        fd = os.memfd_create("trilith-rows", os.MFD_CLOEXEC)
        try:
            os.ftruncate(fd, areas.total)
            return cls(_mapped(fd, areas.total, mmap.PROT_READ | mmap.PROT_WRITE), areas, fd)
        except BaseException:
            os.close(fd)
            raise

    @classmethod
    def attached(cls, fd: int, capacity_rows: int, stride: int) -> Self:
        """Another process's shared memory, to be read only. fd: stays the caller's. Raises SpecError."""
        areas = _Areas.of(capacity_rows, stride)
        # Kernels know one type of array; a write to these would end the process.
        return cls(for_kernel(_mapped(fd, areas.total, mmap.PROT_READ)), areas, None)

    def discard(self, area: int) -> None:
        """Give the memory of one area of the index back; it reads as zeros from then on."""
        entries = self.arrays.entries
        half = entries.nbytes // 2
        # Shared memory is given back by a hole in its file, memory of our own by forgetting it.
        advice = mmap.MADV_DONTNEED if self.fd is None else mmap.MADV_REMOVE
        begin = entries.ctypes.data + area * half
        madvise = ctypes.CDLL(None, use_errno=True).madvise
        if madvise(ctypes.c_void_p(begin), ctypes.c_size_t(half), advice):
            entries[area * half // _ENTRY_BYTES :][: half // _ENTRY_BYTES] = 0


def _mapped(fd: int, size: int, access: int) -> U8:
    try:
        mapping = mmap.mmap(fd, size, flags=mmap.MAP_SHARED, prot=access)
    except (OSError, ValueError, OverflowError) as error:
        raise SpecError(
            f"cannot map {size:,} bytes of shared memory ({error}); lower capacity_rows"
        ) from error
    if hasattr(mmap, "MADV_HUGEPAGE"):
        mapping.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(mapping, dtype=np.uint8)


def _whole_pages(size: int) -> int:
    return -(-size // _HUGE_PAGE_BYTES) * _HUGE_PAGE_BYTES
