"""Memories: the latest of what happened to ids, kept in tables of their own.

A push carries rows with the entries of its batch, and the shard puts them into those it has (ps.kernels.memories). It does not matter
who comes first, or whether some come again; only of two vectors of one tick, that which comes last stays.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.features import ATTRIBUTES, HISTORIES, VECTORS
from trilith.ps.initializers import Initializer
from trilith.ps.kernels.memories import add_memories
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.arrays import F32
    from trilith.ps.messages import RowGradients
    from trilith.ps.table.table import Table


def memories_table(name: str, width: int, ttl_s: Mapping[int, int | None]) -> TableSpec:
    """A table that keeps so many words of each id. ttl_s: by slot, how long rows stay; None: for good."""
    policies = tuple(SlotPolicy(slot, ttl) for slot, ttl in sorted(ttl_s.items()))
    return TableSpec(name, width, Sgd(), Initializer(), policies)


def added(rows: F32, more: F32) -> F32:
    """Rows with the entries of others, float32[n, width] each, in a new array."""
    found = rows.copy()
    words = np.ascontiguousarray(more).reshape(-1).view(np.uint32)
    add_memories(found.reshape(-1).view(np.uint32), words, rows.shape[1])
    return found


def latest(rows: F32, more: F32) -> F32:
    """Of rows that are a tick and a vector, the later one of each two; of one tick, that which came last."""
    ticks, others = (one[:, :1].view(np.uint32) for one in (rows, more))
    return np.where(others >= ticks, more, rows)


# By table, what rows are with more.
MERGES = {HISTORIES: added, ATTRIBUTES: added, VECTORS: latest}


def note_memories(table: Table, entries: RowGradients, now_s: int) -> None:
    """Take over entries. entries.grads: rows of ps.kernels.memories, as floats."""
    n = entries.fids.size
    rows = MERGES[table.spec.name](table.pull(entries.fids), entries.grads)
    table.upsert(entries.fids, rows, np.empty((n, 0), np.float32), np.full(n, now_s, np.uint32))
