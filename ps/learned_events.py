"""The events that were learned from, by what makes them unique: rows of a table of their own, for a window of event time.

A worker sends them with what the events taught, as one push, so a shard knows an event exactly as long as it has learned
from it: after a restart, a rollback, or a change in the number of shards (ADR 0057).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.features import EVENTS
from trilith.ps.initializers import Initializer
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U32
    from trilith.ps.messages import RowGradients
    from trilith.ps.table.table import Table

# Where in the stream the event lay, as 24 bits of a hash, never 0; its time in seconds, by halves of 16 bits. A float32 holds
# each exactly.
_WIDTH = 3
_HALF_BITS = 16
MARK_BITS = 24
# All are in one slot, since a slot says how long rows stay.
_SLOT = 0


def events_table(ttl_s: int | None) -> TableSpec:
    """The table of events that are remembered for so many seconds of event time; None: for good."""
    return TableSpec(EVENTS, _WIDTH, Sgd(), Initializer(), (SlotPolicy(_SLOT, ttl_s),))


def encoded_events(marks: U32, times_s: I64) -> F32:
    """Rows of the table, float32[n, width]. marks: uint32[n], 1 to 2^24 - 1. times_s: int64[n], event times."""
    rows = np.empty((len(marks), _WIDTH), np.float32)
    rows[:, 0] = marks
    rows[:, 1] = times_s >> _HALF_BITS
    rows[:, 2] = times_s & ((1 << _HALF_BITS) - 1)
    return rows


def times_of(rows: F32) -> I64:
    """The event times of rows, int64[n] in seconds."""
    whole = rows[:, 1:].astype(np.int64)
    times_s: I64 = (whole[:, 0] << _HALF_BITS) + whole[:, 1]
    return times_s


def note_events(table: Table, events: RowGradients, now_s: int) -> None:
    """Remember events from now on. events.grads: as encoded_events()."""
    n = events.fids.size
    table.upsert(
        events.fids, events.grads, np.empty((n, 0), np.float32), np.full(n, now_s, np.uint32)
    )
