"""A cache of the posteriors of heads, which take a hundred times as long to solve as to use."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.bandit.kernels.posterior import solve_heads

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64

# The cache starts over once it has this many floats (128 MiB).
_MOST_FLOATS = 1 << 25


class SolvedHeadCache:
    """The means and covariances of recently used heads. The cache never changes a result. Not thread-safe.

    solved: float32[slots, 1 + size, size]. A slot has a head's mean, followed by the rows of its covariance.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._slots: dict[int, int] = {}
        self._work = np.empty((size + 1, size + 1))
        self._allocate(0)

    def solve_heads(self, keys: Sequence[int], parts: Sequence[F32], priors: F32) -> I64:
        """Solve the heads that have changed, and return the index of each head in `solved`.

        keys: A distinct key for each head.
        parts: The heads' rows of evidence, in the order of `keys`, split over consecutive arrays.
        priors: The heads' prior precisions, float32[len(keys), size].
        """
        slot_by_key = self._slots
        capacity = max(_MOST_FLOATS // self._size**2, len(keys))
        slots = np.array([slot_by_key.setdefault(key, len(slot_by_key)) for key in keys], np.int64)
        # Slots can be reassigned safely, because the kernel solves a head again if its slot's tag differs. The second
        # call fits, because the capacity is at least len(keys).
        if len(slot_by_key) > capacity:
            slot_by_key.clear()
            return self.solve_heads(keys, parts, priors)
        if len(slot_by_key) > len(self.solved):
            self._allocate(min(2 * len(slot_by_key), capacity))

        begin = 0
        for rows in map(as_kernel_input, parts):
            solve_heads(rows, priors[begin:], slots[begin:], self._tags, self.solved, self._work)
            begin += len(rows)
        return slots

    def _allocate(self, slots: int) -> None:
        """Replace the arrays with empty ones, so that every head is solved again on its next use."""
        self.solved: F32 = np.empty((slots, 1 + self._size, self._size), np.float32)
        # The kernel compares a slot's tag with a head's row and prior, to see whether the head has changed. A tag has
        # the first 2 * size floats of the row, and then the prior. Priors are positive, so a new tag matches no head.
        self._tags: F32 = np.zeros((slots, 3 * self._size), np.float32)
