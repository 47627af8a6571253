"""Learning from each event once, where a stream delivers some again.

Shards know what was learned from (ps.learned_events). What they are asked between two pushes decides, and what is still
under way by then; so how far the stream is read ahead plays no part, and a stream that is read again is decided the same.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assemble import select
from trilith.model.lookup import LookupBuilder
from trilith.ps.features import EVENTS
from trilith.ps.learned_events import times_of
from trilith.ps.messages import RowGradients
from trilith.worker.learners import Ready
from trilith.worker.preparing_learner import PreparingLearner, UnderWay, under_way

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.ps.client import RoutingClient
    from trilith.worker.learners import Learner
    from trilith.worker.stream.event_keys import EventKeys
    from trilith.worker.stream.preparation import Prepared


class OnceLearner(PreparingLearner):
    """Leaves out of each batch what came before."""

    def __init__(self, learner: Learner, client: RoutingClient, layout: FeatureLayout) -> None:
        super().__init__(learner, client)
        self._lookups = LookupBuilder(layout.tables)

    def _prepare(self, ready: Ready) -> tuple[Ready, Mapping[str, UnderWay]]:
        keys = ready.prepared.keys
        if keys is not None and len(keys.fids):
            ready = self._without_repeated(ready, keys)
        learned = ready.beside.get(EVENTS)
        return ready, {} if learned is None else {EVENTS: under_way(learned.fids, learned.grads)}

    def _without_repeated(self, ready: Ready, keys: EventKeys) -> Ready:
        known = self._known(EVENTS, keys.fids)
        # As bytes: numpy would let another thread have the interpreter, and wait to get it back.
        if keys.are_distinct and known.tobytes() == bytes(known.nbytes):
            return Ready(ready.prepared, ready.lookups, _remembered(keys))
        repeated = _is_repeated(keys, known)
        if not keys.are_distinct:
            _add_repeated_within(keys, repeated)
        if not repeated.any():
            return Ready(ready.prepared, ready.lookups, _remembered(keys))
        prepared = _without(ready.prepared, keys.places[repeated])
        lookups = self._lookups.build(prepared.batch) if ready.lookups else ready.lookups
        return Ready(prepared, lookups, _remembered(keys.chosen(np.flatnonzero(~repeated))))


def _is_repeated(keys: EventKeys, known: F32) -> Bool:
    """Which events came before, by what is known of them: bool[n]. One that lies where the known one does is that one,
    read again.
    """
    apart_s = np.abs(times_of(keys.rows) - times_of(known))
    marks = known[:, 0]
    repeated: Bool = (marks != 0) & (marks != keys.rows[:, 0]) & (apart_s <= keys.within_s)
    return repeated


def _add_repeated_within(keys: EventKeys, repeated: Bool) -> None:
    """Mark those that came before in this batch as well."""
    times_s = times_of(keys.rows).tolist()
    marks = keys.rows[:, 0].tolist()
    latest: dict[int, tuple[float, int]] = {}
    for number, fid in enumerate(keys.fids.tolist()):
        if repeated[number]:
            continue
        before = latest.get(fid)
        if (
            before is not None
            and before[0] != marks[number]
            and abs(times_s[number] - before[1]) <= keys.within_s
        ):
            repeated[number] = True
        else:
            latest[fid] = marks[number], times_s[number]


def _remembered(keys: EventKeys) -> Mapping[str, RowGradients]:
    """What is pushed for these keys: of equal ones the last."""
    if not keys.are_distinct:
        keys = keys.chosen(len(keys.fids) - 1 - np.unique(keys.fids[::-1], return_index=True)[1])
    if not len(keys.fids):
        return {}
    return {EVENTS: RowGradients(keys.fids, keys.rows, np.ones(len(keys.fids), np.uint32))}


def _without(prepared: Prepared, places: I64) -> Prepared:
    """Without the examples of some records; those that are replayed stay."""
    records, batch = prepared.records, prepared.batch
    rows = np.flatnonzero(~np.isin(records.places, places))
    replayed = np.arange(batch.size - prepared.replayed, batch.size)
    return replace(
        prepared,
        records=records.only(rows),
        batch=_selected(batch, np.append(rows, replayed)),
        lookups=None,
        repeated=len(places),
        seen=None if prepared.seen is None else prepared.seen.without(places, rows),
    )


def _selected(batch: Batch, rows: I64) -> Batch:
    kept = select(batch, rows)
    if batch.names is None or not len(rows):
        return kept
    fids = np.concatenate([column.fids for column in kept.columns.values()])
    return replace(kept, names=batch.names.among(fids))
