"""The rows that each server holds, and the interface of its clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from benchmarks.peers.shard.table import DIM

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, I64


class Reader(NamedTuple):
    """One way to look up embeddings in the server process `pid`.

    keys: Converts integer IDs to the argument of `read`. This is not timed.
    read: Returns the embeddings of the keys, float32[n, DIM].
    """

    pid: int
    keys: Callable[[I64], Any]
    read: Callable[[Any], F32]


def table_weights(rows: int) -> F32:
    """Return the weights of a table, which are the same in every process."""
    return np.random.default_rng(1).standard_normal((rows, DIM), np.float32)
