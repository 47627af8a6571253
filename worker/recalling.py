"""Completing batches by memories: each gets what its ids did before, and what it adds to that goes with its push.

Shards have the rows (ps.memories). What is still under way is added here: it does no harm if they have it already.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assemble import concatenated, select
from trilith.model.batch import Batch
from trilith.model.features.rows import Rows
from trilith.model.lookup import LookupBuilder
from trilith.model.slates import run_bounds
from trilith.ps.memories import MERGES
from trilith.ps.messages import RowGradients
from trilith.worker.learners import Ready
from trilith.worker.preparing_learner import PreparingLearner, UnderWay, under_way

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout
    from trilith.model.features.memories import Memory, Recalled
    from trilith.ps.client import RoutingClient
    from trilith.worker.learners import Learner


class RecallingLearner(PreparingLearner):
    """Completes each batch by memories."""

    def __init__(
        self,
        learner: Learner,
        client: RoutingClient,
        memories: Sequence[Memory],
        layout: FeatureLayout | None,
    ) -> None:
        """layout: for lookups, which need the ids of completed batches; None: the learner looks rows up itself."""
        super().__init__(learner, client)
        self._memories = memories
        self._lookups = None if layout is None else LookupBuilder(layout.tables)

    def _prepare(self, ready: Ready) -> tuple[Ready, Mapping[str, UnderWay]]:
        ready = self._as_served(self._completed(ready))
        if self._lookups is not None:
            ready = ready._replace(lookups=self._lookups.build(ready.prepared.batch))
        tables = {memory.table for memory in self._memories}
        noted = {name: rows for name, rows in ready.beside.items() if name in tables}
        return ready, {name: under_way(rows.fids, rows.grads) for name, rows in noted.items()}

    def _completed(self, ready: Ready) -> Ready:
        prepared = ready.prepared
        seen = prepared.seen
        if seen is None or not seen.batch.size:
            return ready
        pages, whole, beside = run_bounds(seen.groups), seen.batch, dict(ready.beside)
        for memory in self._memories:
            found = memory.complete(whole, pages, partial(self._known, memory.table), seen.views)
            whole, beside[memory.table] = found.batch, _to_push(found, expires=memory.expires)
        own = whole
        if seen.learned is not None:
            # What was counted before gets nothing of today: its own label is part of that.
            rows = np.where(
                seen.learned < 0, whole.size + np.arange(prepared.batch.size), seen.learned
            )
            own = select(concatenated([_inputs(whole), _inputs(prepared.batch)]), rows)
        batch = replace(prepared.batch, columns=own.columns, dense=own.dense)
        seen = seen._replace(batch=whole)
        return Ready(replace(prepared, batch=batch, seen=seen), ready.lookups, beside)

    def _as_served(self, ready: Ready) -> Ready:
        """With what the model was given when the examples were shown, where their records say it."""
        batch = ready.prepared.batch
        rows = Rows(ready.prepared.records.columns, batch.event_ts_us)
        for memory in self._memories:
            batch = memory.as_served(batch, rows)
        return ready._replace(prepared=replace(ready.prepared, batch=batch))

    def _after(self, table: str, rows: F32, later: F32) -> F32:
        return MERGES[table](rows, later)


def _inputs(batch: Batch) -> Batch:
    return Batch(batch.size, batch.columns, batch.dense, batch.event_ts_us)


def _to_push(found: Recalled, *, expires: bool) -> RowGradients:
    """The rows to which something was added; where rows expire, all that there are, as their ids were seen."""
    ticks = found.noted[:, 0].view(np.uint32)
    some = np.flatnonzero(ticks | found.known[:, 0].view(np.uint32) if expires else ticks)
    return RowGradients(found.fids[some], found.noted[some], np.ones(len(some), np.uint32))
