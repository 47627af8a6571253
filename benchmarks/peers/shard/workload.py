"""The IDs of the table, the rows of each call, and the gradients of a step."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from benchmarks.peers.shard.table import DIM

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64

# The upper bits of a feature ID hold its slot, which is 0 here.
_ID_BITS = 48


class Workload:
    """A seeded source of calls. `ids` is uint64[table_rows], the distinct ID of each row."""

    def __init__(self, table_rows: int, seed: int = 0) -> None:
        self._rng = np.random.default_rng(seed)
        self.ids: U64 = self._rng.choice(1 << _ID_BITS, table_rows, replace=False).astype(np.uint64)
        # Popular rows are scattered over the table, as they are if IDs arrive over time.
        self._rows_by_rank = self._rng.permutation(table_rows)

    def draw_call(self, size: int) -> I64:
        """Return `size` distinct row numbers, as a batch has after deduplication.

        Popularity follows Zipf's law: a row's probability is about inversely proportional to its rank.
        """
        ranks = np.empty(0, np.int64)
        while len(ranks) < size:
            drawn = (len(self.ids) + 1.0) ** self._rng.random(2 * size)
            ranks = np.concatenate([ranks, drawn.astype(np.int64) - 1])
            first_positions = np.unique(ranks, return_index=True)[1]
            ranks = ranks[np.sort(first_positions)]
        return self._rows_by_rank[ranks[:size]]

    def draw_targets(self, size: int) -> F32:
        """Return float32[size, DIM], toward which a call's rows are trained by squared error.

        The gradient is the weights minus the targets, so a stale or misplaced row changes the result.
        """
        return self._rng.standard_normal((size, DIM), np.float32)
