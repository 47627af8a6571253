"""The ledger: every record of the stream accounted for once, whatever becomes of it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.errors import MetricsError
from trilith.worker.quarantine import QuarantineState
from trilith.worker.state import WorkerState
from trilith.worker.step import Learned
from trilith.worker.stream.reader import LOST
from trilith.worker.usability import Usability

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.frozen_model import FrozenModel
    from trilith.worker.guard.observer import StreamObserver
    from trilith.worker.metrics.groups import GroupKeys
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.quarantine import Quarantine
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import Prepared

    # Sees every batch that was learned from, with the predictions made before.
    BatchObserver = Callable[[MicroBatch, Batch, F32], None]


# Why a record was left out of what its batch taught.
SPOILER = "its numbers are too large for this model, and would spoil the gradient of its batch"

# Examples whose predictions are counted in one call. Benchmark: benchmarks.train, lr_default_batch_vs_vw.
_SCORED_TOGETHER = 8_192


class Ledger:
    """What became of the stream so far: metrics, quarantine, positions; one thread's own.

    validating: whether predictions count in the metrics; not where the examples were learned from
    before, in an earlier pass. positions: by partition, up to where batches have been accounted for;
    where a shard is younger than that, what it is sent again is learned by it and counted by nobody.
    event_ts_us: the largest event time so far. late: examples that came more than lateness_us after it.
    retimed: examples whose own event time was far ahead of those around them; see worker.stream.preparation.
    repeated: records that were left out, as their events had been learned from (worker.enrichment).
    max_unusable: see worker.usability. metrics and quarantine are written here and may be read by others
    between batches.
    """

    def __init__(
        self,
        metrics: ProgressiveMetrics,
        quarantine: Quarantine,
        *,
        lateness_us: int | None = None,
        max_unusable: float | None = None,
        on_batch: BatchObserver | None = None,
        frozen: FrozenModel | None = None,
        observer: StreamObserver | None = None,
    ) -> None:
        self._metrics = metrics
        self._unscored: list[tuple[F32, F32, I64, I64, F32 | None, U64 | None]] = []
        self.quarantine = quarantine
        self.validating = True
        self.examples = 0
        self.batches_dropped = 0
        self.positions_skipped = 0
        self.positions: Positions = {}
        self.event_ts_us = self.late = self.retimed = self.repeated = 0
        self._usability = Usability(max_unusable)
        self._lateness_us = lateness_us
        self._on_batch = on_batch
        self._frozen = frozen
        self._observer = observer

    @property
    def metrics(self) -> ProgressiveMetrics:
        """The metrics of all that has been accounted for."""
        self._count_scores()
        return self._metrics

    def account(self, prepared: Prepared, learned: Learned) -> int:
        """Take down what became of a batch; how many examples were learned from.

        A batch that was applied before is not counted again, nor are examples that are replayed. Raises MetricsError; then nothing of
        the batch has been counted.
        """
        if prepared.replayed:
            prepared = prepared.fresh
            learned = learned.of_first(prepared.batch.size)
        if learned.spoilers is not None and learned.probabilities is not None:
            prepared, left = prepared.without(learned.spoilers, SPOILER)
            learned = Learned(learned.probabilities[left], gradients=learned.gradients)
        return self._account(prepared, learned, self.groups_of(prepared.records))

    def state(self) -> WorkerState:
        """All that is known, as of the last batch accounted for: a copy."""
        return WorkerState(
            metrics=self.metrics.to_dict(),
            quarantine=self.quarantine.state,
            positions=dict(self.positions),
            examples=self.examples,
            batches_dropped=self.batches_dropped,
            positions_skipped=self.positions_skipped,
            event_ts_us=self.event_ts_us,
            late=self.late,
            retimed=self.retimed,
            repeated=self.repeated,
        )

    def restore(self, state: WorkerState) -> None:
        """Go on from there, in place of what is here.

        Metrics whose settings have changed since begin at nothing; the coordinator has said so.
        """
        self.quarantine.restore(state.quarantine)
        self.positions = dict(state.positions)
        self.examples = state.examples
        self.batches_dropped = state.batches_dropped
        self.positions_skipped = state.positions_skipped
        self.event_ts_us, self.late = state.event_ts_us, state.late
        self.retimed, self.repeated = state.retimed, state.repeated
        # What cannot be read begins at nothing, too.
        with suppress(MetricsError):
            self.metrics.restore(state.metrics)

    def begin_at(self, state: WorkerState | None) -> None:
        """Count from nothing, but nothing again that was counted up to there; None: the beginning."""
        self.metrics.begin_after({} if state is None else state.metrics)
        self.examples = self.batches_dropped = self.positions_skipped = 0
        self.late = self.retimed = self.repeated = 0
        self.positions = {} if state is None else dict(state.positions)
        self.event_ts_us = 0 if state is None else state.event_ts_us
        counted = QuarantineState() if state is None else state.quarantine
        self.quarantine.restore(
            replace(counted, records=0, dropped_batches=0, dropped_positions=0, reasons={})
        )

    def check_usable(self, *, has_ended: bool = False) -> None:
        """Raise UnusableDataError if too many of the latest records are of no use."""
        self._usability.check(has_ended=has_ended, has_learned=self.examples > 0)

    def groups_of(self, records: MicroBatch) -> Mapping[str, GroupKeys] | None:
        """The columns that metrics are by. Raises MetricsError where one is missing."""
        names = self._metrics.spec.columns
        if not names:
            return None
        known = records.columns.schema.names
        for name in names:
            if name not in known:
                raise MetricsError(
                    f"metrics are by {name!r}, which is no column of {records.partitions[0]}; its "
                    f"columns are {', '.join(known)}"
                )
        return {name: records.columns.column(name) for name in names}

    def _account(
        self, prepared: Prepared, learned: Learned, groups: Mapping[str, GroupKeys] | None
    ) -> int:
        records, batch = prepared.records, prepared.batch
        self.quarantine.add(records.rejected)
        is_new = self._move_to(batch.spans, records.skipped)
        if is_new and self.validating:
            self._judge(prepared, learned)
            self.repeated += prepared.repeated
            if self._observer is not None:
                dropped = 0 if learned.dropped is None else batch.size
                self._observer.reject(len(records.rejected) + dropped)
        if learned.dropped is not None:
            self.batches_dropped += self.quarantine.drop_batch(batch.spans, learned.dropped)
            return 0
        if not is_new or learned.probabilities is None or batch.labels is None:
            return 0
        probabilities = learned.probabilities
        if batch.sampling is not None:
            probabilities = batch.sampling.predictions(probabilities)
        if self.validating:
            self._score(probabilities, batch, batch.labels, groups, records.slate_starts)
            self._compare(batch, batch.labels, probabilities)
            if self._observer is not None:
                self._observer.observe(batch, probabilities, learned.gradients)
        self._note_times(batch.event_ts_us)
        self.retimed += prepared.retimed
        self.examples += batch.size
        if self._on_batch is not None:
            self._on_batch(records, batch, probabilities)
        return batch.size

    def _score(
        self,
        probabilities: F32,
        batch: Batch,
        labels: F32,
        groups: Mapping[str, GroupKeys] | None,
        places: I64,
    ) -> None:
        """Count predictions; those of small batches some thousands at a time, which gives the same sums."""
        weights = batch.example_counts(labels)
        name = self._metrics.spec.shown
        shown = None if name is None else batch.columns[name].fids
        if groups is not None:
            self.metrics.update(
                probabilities, labels, batch.event_ts_us, groups, places, weights, shown
            )
            return
        self._unscored.append((probabilities, labels, batch.event_ts_us, places, weights, shown))
        if len(self._unscored) * batch.size >= _SCORED_TOGETHER:
            self._count_scores()

    def _count_scores(self) -> None:
        unscored, self._unscored = self._unscored, []
        if unscored:
            probabilities, labels, event_ts_us, places, weights, shown = zip(*unscored, strict=True)
            self._metrics.update(
                np.concatenate(probabilities),
                np.concatenate(labels),
                np.concatenate(event_ts_us),
                records=np.concatenate(places),
                # All batches of a job have them, or none.
                weights=None if weights[0] is None else np.concatenate(weights),
                shown=None if shown[0] is None else np.concatenate(shown),
            )

    def _compare(self, batch: Batch, labels: F32, live: F32) -> None:
        """Have the frozen model predict some of it as well, where there is one."""
        found = None if self._frozen is None else self._frozen.ask(batch)
        if found is not None:
            rows, frozen = found
            if batch.sampling is not None:
                frozen = batch.sampling.predictions(frozen)
            weights = batch.example_counts(labels)
            weights = None if weights is None else weights[rows]
            self._metrics.compare(
                live[rows], frozen, labels[rows], batch.event_ts_us[rows], weights
            )

    def _judge(self, prepared: Prepared, learned: Learned) -> None:
        """Count how much of a batch is of use. What is gone since it was learned from is no fault of it."""
        records = prepared.records
        rejected = [one for one in records.rejected if one.reason != LOST]
        lost = len(records.misfits) - len(rejected)
        count = records.end - records.begin - records.skipped - lost
        self._usability.note(count, rejected, learned.dropped)

    def _note_times(self, event_ts_us: I64) -> None:
        """Move the event clock, and count what comes late by it; a second pass begins before it."""
        if not len(event_ts_us):
            return
        clock = np.maximum(np.maximum.accumulate(event_ts_us), self.event_ts_us)
        if self._lateness_us is not None and self.validating:
            self.late += int(np.count_nonzero(clock - event_ts_us > self._lateness_us))
        self.event_ts_us = int(clock[-1])

    def _move_to(self, spans: Spans, skipped: int) -> bool:
        """Account for the positions of a batch; False where that was done before."""
        moved = {
            span.partition: span.end
            for span in spans
            if span.end > self.positions.get(span.partition, 0)
        }
        self.positions.update(moved)
        self.positions_skipped += skipped if moved else 0
        return bool(moved)
