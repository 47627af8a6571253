"""Memory for the columns of blocks, used again once nobody holds the block any more.

An epoch of half a million rows is 75 MB of columns, and the first push after a cut writes all over them. New memory costs
0.1 ms a megabyte, and 2 ms in a virtual machine whose host has taken it back: a pause of 0.15 s. So the thread that seals
has the next epoch's ready beforehand. Benchmark: benchmarks.snapshot, longest_pause_ms.
"""

from __future__ import annotations

import weakref
from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.table.memory import commit, give_back, reserve

if TYPE_CHECKING:
    from trilith.base.arrays import U8

# Below this an allocator's own memory is as good.
LEAST_BYTES = 1 << 20
# What is made ready, and what a loan may keep of it, in sizes of an epoch. A log counts the bytes of its blocks, and would
# hold far more memory for as long as it has blocks on the pieces of a few large epochs.
_HEADROOM, _MOST_SURPLUS = 1.4, 1.75
# Addresses cost nothing: a piece grows in place.
_ADDRESSES = 8
# One being gathered, one on its way to the store, one or two with readers.
_SPARE_PIECES = 4


class RecycledMemory:
    """Lends pieces of memory, and takes each back when the last array on it is gone.

    Safe where arrays are dropped by other threads than the one that borrows.
    """

    def __init__(self) -> None:
        self._spare: deque[U8] = deque(maxlen=_SPARE_PIECES)
        self._last_bytes = 0, 0

    def lend(self, size_bytes: int) -> U8:
        """uint8[size_bytes], whose content is arbitrary; arrays made of it keep it alive."""
        self._last_bytes = self._last_bytes[1], size_bytes
        if max(self._last_bytes) < LEAST_BYTES:
            self._spare.clear()
        if size_bytes < LEAST_BYTES:
            return np.empty(size_bytes, dtype=np.uint8)
        piece = self._piece(size_bytes)
        give_back(piece, int(size_bytes * _MOST_SURPLUS))
        # A root of its own kind for each loan: views of it refer to it, not to the piece beneath.
        root = np.frombuffer(piece.data, dtype=np.uint8, count=size_bytes)
        weakref.finalize(root, self._spare.append, piece).atexit = False
        return root

    def stock(self) -> None:
        """Have the pages of the next loan ready, if it is about as large as the last two. Takes time; any thread may."""
        size_bytes = int(min(self._last_bytes) * _HEADROOM)
        if size_bytes >= LEAST_BYTES:
            piece = self._piece(size_bytes)
            commit(piece, size_bytes)
            self._spare.appendleft(piece)

    def _piece(self, size_bytes: int) -> U8:
        for _ in range(len(self._spare)):
            try:
                piece = self._spare.popleft()
            except IndexError:  # another thread was faster
                break
            if size_bytes <= piece.size:
                return piece
        return reserve(size_bytes * _ADDRESSES)
