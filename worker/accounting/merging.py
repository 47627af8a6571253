"""Merging of worker states into the state that a single worker would have produced."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from trilith.base.metrics import sum_records
from trilith.ingest.stream.file_marks import furthest_marks
from trilith.ps.stream import max_positions
from trilith.worker.accounting.quarantine import QuarantineState, limit_reasons
from trilith.worker.accounting.state import WorkerState
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import MetricsError, WorkerStateError
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def merge_states(states: Sequence[WorkerState]) -> WorkerState | None:
    """Merge the states of workers that counted disjoint examples. Return None for an empty list.

    Counts and metrics are summed. Positions and the event clock take the maximum. The last state's metrics
    settings apply, and incompatible metrics of other states are dropped. Raises WorkerStateError.
    """
    if len(states) <= 1:
        return states[0] if states else None
    passes = (state.passes for state in states if state.passes)
    firsts_us = [state.first_event_ts_us for state in states]
    return WorkerState(
        metrics=_merge_metrics([state.metrics for state in states]),
        quarantine=_merge_quarantines([state.quarantine for state in states]),
        positions=max_positions(state.positions for state in states),
        event_ts_us=max(state.event_ts_us for state in states),
        first_event_ts_us=min((first for first in firsts_us if first is not None), default=None),
        examples=sum(state.examples for state in states),
        counters=sum_records(TrainingCounters, (state.counters for state in states)),
        outcomes=dict(sum((Counter(state.outcomes) for state in states), Counter[str]())),
        files=furthest_marks(state.files for state in states),
        # The state of an assignment that has ended still holds its progress, so prefer the newest generation.
        passes=max(passes, key=lambda entry: (entry.generation, entry), default=None),
    )


def _merge_metrics(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    try:
        spec = MetricsSpec.from_dict(states[-1]["spec"])
        merged = new_metrics(spec)
        part = new_metrics(spec)
        for state in states:
            part.restore(state)
            merged.merge(part)
    except (MetricsError, TypeError, KeyError) as error:
        raise WorkerStateError(f"cannot merge the workers' metrics: {error}") from error
    return merged.to_dict()


def _merge_quarantines(states: Sequence[QuarantineState]) -> QuarantineState:
    reasons: Counter[str] = Counter()
    for state in states:
        reasons.update(state.reasons)
    return QuarantineState(
        records=sum(state.records for state in states),
        dropped_batches=sum(state.dropped_batches for state in states),
        dropped_positions=sum(state.dropped_positions for state in states),
        reasons=limit_reasons(reasons),
        counted_upto=max_positions(state.counted_upto for state in states),
        dropped_upto=max_positions(state.dropped_upto for state in states),
    )
