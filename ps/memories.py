"""Memories: the latest of what happened to ids, kept in tables of their own.

A push carries rows with the entries of its batch, and the shard merges them into its own (ps.kernels.memories). Each entry has its
place in event time and in the stream (ps.event_order), so neither the order of pushes nor repeats matter.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.ps.event_order import LATEST
from trilith.ps.features import ATTRIBUTES, HISTORIES, VECTORS
from trilith.ps.initializers import Initializer
from trilith.ps.kernels.memories import add_memories
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.ps.messages import RowGradients
    from trilith.ps.table.table import Table


@dataclass(frozen=True, slots=True)
class Latest(Sgd):
    """Marks a table whose rows are merged, not trained. Its name identifies the layout of the rows in a store."""

    name: ClassVar[str] = LATEST


def memories_table(name: str, width: int, ttl_s: Mapping[int, int | None]) -> TableSpec:
    """A table that keeps so many words of each id. ttl_s: by slot, how long rows stay; None: for good."""
    policies = tuple(SlotPolicy(slot, ttl) for slot, ttl in sorted(ttl_s.items()))
    return TableSpec(name, width, Latest(), Initializer(), policies)


def added(rows: F32, more: F32) -> F32:
    """Rows with the entries of others, float32[n, width] each, in a new array."""
    found = rows.copy()
    words = np.ascontiguousarray(more).reshape(-1).view(np.uint32)
    add_memories(found.reshape(-1).view(np.uint32), words, rows.shape[1])
    return found


def latest(rows: F32, more: F32) -> F32:
    """Return the later of each two rows, which hold a tick, a vector and an order. On a tie, `more` is later."""
    is_later = np.ones(len(rows), np.bool_)
    # From the least significant word to the most.
    for word in (-2, -1, 0):
        own, other = rows[:, word].view(np.uint32), more[:, word].view(np.uint32)
        is_later = np.where(own == other, is_later, other > own)
    return np.where(is_later[:, None], more, rows)


# By table, what rows are with more.
MERGES = {HISTORIES: added, ATTRIBUTES: added, VECTORS: latest}


def note_memories(table: Table, entries: RowGradients, now_s: int) -> None:
    """Take over entries. entries.grads: rows of ps.kernels.memories, as floats."""
    n = entries.fids.size
    rows = MERGES[table.spec.name](table.pull(entries.fids), entries.grads)
    table.upsert(entries.fids, rows, np.empty((n, 0), np.float32), np.full(n, now_s, np.uint32))
