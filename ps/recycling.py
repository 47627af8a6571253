"""A pool that reuses the buffers into which each sync epoch's changed rows, and each batch's large layers, are copied.

Half a million rows need 75 MB. Fresh memory costs 0.1 ms per MB, or 2 ms in a VM whose host has reclaimed it,
which would pause training for 0.15 s. The next epoch's buffer is therefore prepared in advance. See
added_pause_ms in benchmarks.snapshot.
"""

from __future__ import annotations

import weakref
from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.pages import (
    address_space_per_table,
    populate_pages,
    release_pages,
    reserve_memory,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U8

# Below this size, the normal allocator is just as good.
LEAST_BYTES = 1 << 20
# The memory to prepare, as a multiple of a recent epoch's size.
_HEADROOM = 1.4
# The memory that a lent buffer may keep, as a multiple of the requested size. The block log counts only its blocks'
# bytes, so without this limit a few large epochs would inflate its real memory use.
_MOST_SURPLUS = 1.75
# Rows keep changing while their buffer is prepared, so prepare this multiple of the size known so far.
_GROWTH = 1.25
# Reserve this multiple of the size, so that a buffer can grow in place, unless address space is limited.
_ADDRESSES = 8
# One buffer being gathered, one being saved, and one or two held by readers.
_SPARE_BUFFERS = 4


class RecycledMemory:
    """A pool that lends memory, and reclaims it when the last array that uses it is freed.

    Arrays may be freed by any thread. The pool needs no lock: a buffer is either lent, being prepared, or in `_spare`,
    and a deque's appends and pops are atomic. `_last_bytes` only guides the sizes.
    """

    def __init__(self) -> None:
        self._spare: deque[U8] = deque(maxlen=_SPARE_BUFFERS)
        # The sizes of the last two allocations, oldest first.
        self._last_bytes = (0, 0)

    def allocate(self, size_bytes: int) -> U8:
        """Return an uninitialized uint8[size_bytes] array, which goes back to the pool when freed."""
        self._last_bytes = self._last_bytes[1], size_bytes
        if max(self._last_bytes) < LEAST_BYTES:
            self._spare.clear()
        if size_bytes < LEAST_BYTES:
            return np.empty(size_bytes, dtype=np.uint8)

        buffer = self._acquire_buffer(size_bytes)
        release_pages(buffer, int(size_bytes * _MOST_SURPLUS))
        # Create a new base array per loan, so that views reference it rather than the pooled buffer. It is then freed
        # together with its last view, which returns the buffer to the pool.
        loan = np.frombuffer(buffer.data, dtype=np.uint8, count=size_bytes)
        weakref.finalize(loan, self._spare.append, buffer).atexit = False
        return loan

    def allocate_floats(self, size: int) -> F32:
        """Return an uninitialized float32[size] array, like allocate()."""
        return self.allocate(4 * size).view(np.float32)

    def preallocate(self, known_bytes: int = 0) -> None:
        """Prepare a buffer for the next allocate() call. This is slow, but thread-safe.

        known_bytes: The size that the call would request now. Recent calls may suggest a larger one.
        """
        # The smaller of the last two sizes is used, so that a single large epoch does not count.
        size_bytes = int(max(min(self._last_bytes) * _HEADROOM, known_bytes * _GROWTH))
        if size_bytes >= LEAST_BYTES:
            buffer = self._acquire_buffer(size_bytes)
            populate_pages(buffer, size_bytes)
            self._spare.appendleft(buffer)  # so that it is the next one to be lent

    def _acquire_buffer(self, size_bytes: int) -> U8:
        """Return a spare buffer that is large enough, or a new one. Smaller ones that come first are dropped."""
        for _ in range(len(self._spare)):
            try:
                buffer = self._spare.popleft()
            except IndexError:  # another thread was faster
                break
            if size_bytes <= buffer.size:
                return buffer
        return reserve_memory(size_bytes * (_ADDRESSES if address_space_per_table() is None else 1))
