"""A worker's bookkeeping, which counts each record exactly once as trained on, rejected or skipped.

Records are read again after a failure, so the ledger keeps the offsets that it has counted and ignores a batch that
ends at or before them. Each batch arrives with a BatchResult (`learned`), whose optional fields select the case:

- `dropped` is the reason why the whole batch was not trained on.
- `spoilers` identifies single examples that were excluded from the gradient. They are quarantined.
- `probabilities` is None if nothing was predicted.
- `labels` is set only by a feed. It holds the impressions' clicks, and NaN for all other records.

The batch itself is a PreparedBatch. Row i of its `records` and of its `batch` is the same example. These fields are set
only in some jobs:

- `replayed` counts the old examples that train.replay appended to `batch`.
- `raw` has a closed loop's records as they were read, before any were rejected or sampled.
- `arrivals` describes a replay with delayed labels, in which each record is read again when its label arrives.
- `frozen` has the predictions that the frozen check made in advance for this or later batches (worker.lookahead).
"""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.ingest.sources.ordering.passes import LABELS, pass_number
from trilith.ingest.stream.events import UNUSED_ENTRIES
from trilith.model.assembly.assemble import select_rows
from trilith.model.record_kinds import Kind
from trilith.ps.stream import max_positions
from trilith.worker.accounting.metrics_buffer import MetricsBuffer
from trilith.worker.accounting.outcomes import count_outcomes, record_quarantined
from trilith.worker.accounting.state import PassProgress, WorkerState
from trilith.worker.accounting.usability import UsabilityMonitor
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import MetricsError
from trilith.worker.learning.step import BatchResult
from trilith.worker.metrics.heads import metrics_of_each_label
from trilith.worker.stream.known_records import KnownRecords
from trilith.worker.stream.trained_files import TrainedFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from trilith.base.arrays import F32, I64
    from trilith.ingest.arrow import ArrowArray
    from trilith.model.batch import Batch
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.accounting.quarantine import Quarantine
    from trilith.worker.accounting.recent_batches import RecentBatches
    from trilith.worker.guard.observer import StreamObserver
    from trilith.worker.learning.frozen_model import FrozenModel
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.recent_records import RecentQuarantine
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch

    # Called for every trained batch, with the predictions made before training.
    BatchObserver = Callable[[MicroBatch, Batch, F32], None]
    # Called for every batch of the first pass, with the predictions that the metrics score, or None if there are none.
    ScoreObserver = Callable[[MicroBatch, F32 | None], None]


# The quarantine reason for a record that was excluded from its batch's gradient.
SPOILER = Reason(
    "its numbers are too large for this model, and would spoil the gradient of its batch",
    ReasonCode.GRADIENT,
)


class _Predictions(NamedTuple):
    """Three versions of the predictions for a batch, all corrected for negative sampling."""

    at_training: F32  # made just before training on the batch
    unshrunk: F32  # the same, before train.floor shrank them
    scored: F32  # for the metrics: the served prediction if there is one, or else `at_training`

    @classmethod
    def of_batch(cls, batch: Batch, at_training: F32, unshrunk: F32 | None) -> _Predictions:
        if unshrunk is None:
            unshrunk = at_training
        if batch.sampling is not None:
            at_training = batch.sampling.predictions(at_training)
            unshrunk = batch.sampling.predictions(unshrunk)

        scored = at_training
        if batch.served is not None:
            scored = np.where(np.isnan(batch.served), at_training, batch.served)
        return cls(at_training, unshrunk, scored)

    def predicted_rows(self) -> I64:
        """Return the rows that have a prediction, which in a feed are only the impressions."""
        return np.flatnonzero(~np.isnan(self.at_training))

    def select(self, rows: I64) -> _Predictions:
        return _Predictions(self.at_training[rows], self.unshrunk[rows], self.scored[rows])


class Ledger:
    """A worker's running totals: metrics, counts of rejected records and stream offsets. Not thread-safe.

    Other objects may read `metrics` and `quarantine` between batches.

    validating: Whether predictions count in the metrics, which they do only in the first pass over the data.
    outcomes: The number of records of the first pass, by the value of their Outcome.
    positions: The offset counted so far in each partition. Records before it are not counted again.
    event_ts_us: The latest event time. An example is late if it is more than `lateness_us` behind that time.
    known_records: The records that the model had trained on before. They are not scored, but the guard sees them.
    warn: Reports the warnings that come with batches (PreparedBatch.notes). Each text is reported once.
    recent_batches: If set, it gets each new batch of the first pass, without replayed examples.
    recent_records: If set, it gets the numbers of each such batch's records and of its quarantined ones.
    passes: The progress of early stopping, which the ledger only saves and restores.
    files: The marks of the files that were trained on.
    """

    def __init__(
        self,
        metrics: ProgressiveMetrics,
        quarantine: Quarantine,
        *,
        lateness_us: int | None = None,
        max_unusable: float | None = None,
        known_records: KnownRecords | None = None,
        on_batch: BatchObserver | None = None,
        on_scored: ScoreObserver | None = None,
        frozen: FrozenModel | None = None,
        observer: StreamObserver | None = None,
    ) -> None:
        self._metrics = metrics
        self._buffer = MetricsBuffer(metrics)

        self.quarantine = quarantine
        self.warn: Callable[[str], None] = logging.getLogger(__name__).warning
        self._warned: set[str] = set()
        self.validating = True
        self.recent_batches: RecentBatches | None = None
        self.recent_records: RecentQuarantine | None = None
        self.examples = self.event_ts_us = 0
        self._first_event_ts_us: int | None = None
        self.counters = TrainingCounters()
        self.outcomes: Counter[str] = Counter()
        self.positions: Positions = {}
        self.passes: PassProgress | None = None
        self.files = TrainedFiles()

        self._max_unusable = max_unusable
        self._usability = UsabilityMonitor(max_unusable)
        self._lateness_us = lateness_us
        self._known_records = known_records or KnownRecords()
        self._on_batch = on_batch
        self._on_scored = on_scored
        self._frozen = frozen
        self._observer = observer

    @property
    def metrics(self) -> ProgressiveMetrics:
        """The metrics of all recorded batches."""
        self._buffer.flush()
        return self._metrics

    def record_outcome(self, prepared: PreparedBatch, learned: BatchResult) -> int:
        """Record a batch's outcome and return the number of examples trained on.

        This counts neither the old examples that train.replay added nor a batch that was already applied. If
        MetricsError is raised, no part of the batch was counted.
        """
        for note in sorted({*prepared.notes} - self._warned):
            self._warned.add(note)
            self.warn(note)

        if prepared.replayed:
            prepared = prepared.without_replayed
            learned = learned.truncate(prepared.batch.size)
        if learned.spoilers is not None and learned.probabilities is not None:
            prepared, kept_rows = prepared.reject_rows(learned.spoilers, SPOILER)
            sample = None if learned.retrieval is None else learned.retrieval.subset(kept_rows)
            learned = BatchResult(
                learned.probabilities[kept_rows], gradients=learned.gradients, retrieval=sample
            )
        return self._record_batch(prepared, learned, self.group_keys(prepared.records))

    def state(self) -> WorkerState:
        """Return a copy of the worker's offsets and metrics as of the last recorded batch."""
        return WorkerState(
            metrics=self.metrics.to_dict(),
            quarantine=self.quarantine.state,
            positions=dict(self.positions),
            examples=self.examples,
            counters=replace(self.counters),
            outcomes=dict(self.outcomes),
            event_ts_us=self.event_ts_us,
            first_event_ts_us=self._first_event_ts_us,
            passes=self.passes,
            files=self.files.marks(self.positions),
        )

    def restore(self, state: WorkerState) -> None:
        """Replace the ledger's contents with a saved state.

        Metrics whose settings have changed are reset. The coordinator has already logged that.
        """
        self.quarantine.restore(state.quarantine)
        self.positions = dict(state.positions)
        self.examples = state.examples
        self.counters = replace(state.counters)
        self.outcomes = Counter(state.outcomes)
        self.event_ts_us = state.event_ts_us
        self._first_event_ts_us = state.first_event_ts_us
        self.passes = state.passes
        self.files = TrainedFiles(own=state.files)

        # Unreadable metrics are reset too.
        with suppress(MetricsError):
            self.metrics.restore(state.metrics)

    def reset_to_state(self, state: WorkerState | None) -> None:
        """Reset the counts to zero. Records before the offsets of `state` are not counted if they are read again."""
        state = state or WorkerState(metrics={})
        self.metrics.reset_after(state.metrics)
        self.examples = 0
        self.counters = TrainingCounters()
        self.outcomes = Counter()
        self.positions = dict(state.positions)
        self.event_ts_us = state.event_ts_us
        self._first_event_ts_us = state.first_event_ts_us
        self.passes = state.passes
        self.files = TrainedFiles(others=state.files)
        self.quarantine.restore(
            replace(state.quarantine, records=0, dropped_batches=0, dropped_positions=0, reasons={})
        )

    def mark_counted(self, positions: Positions) -> None:
        """Mark the records before these offsets as counted by other workers, so that this ledger ignores them."""
        self.positions = max_positions([self.positions, positions])

        state = self.quarantine.state
        counted = max_positions([state.counted_upto, positions])
        dropped = max_positions([state.dropped_upto, positions])
        self.quarantine.restore(replace(state, counted_upto=counted, dropped_upto=dropped))

    def reset_unusable_counts(self) -> None:
        """Restart the count of unusable records, so that earlier ones cannot cause an UnusableDataError."""
        self._usability = UsabilityMonitor(self._max_unusable)

    def drop_partitions(self, names: Iterable[str]) -> None:
        """Drop the offsets of partitions whose counted records will never be read again."""
        for name in names:
            self.positions.pop(name, None)
            self.quarantine.drop_partition(name)

    def validate_batches(self, batches: Iterable[PreparedBatch]) -> Iterator[PreparedBatch]:
        """Yield the batches without adding them to the totals. Raises UnusableDataError if too much is unusable."""
        for batch in batches:
            self._track_unusable_records(batch, BatchResult(probabilities=None))
            self.check_unusable_share()
            yield batch
        self.check_unusable_share(has_ended=True)
        self.reset_unusable_counts()

    def check_unusable_share(self, *, has_ended: bool = False) -> None:
        """Raise UnusableDataError if too many recent records are unusable."""
        has_learned = self.examples + self.counters.catalog_updates > 0
        self._usability.check(has_ended=has_ended, has_learned=has_learned)

    def group_keys(self, records: MicroBatch) -> Mapping[str, ArrowArray]:
        """Return the columns that metrics are grouped by. Raises MetricsError if a column is missing."""
        names = self._metrics.spec.columns
        if not names:
            return {}
        known = records.columns.schema.names
        for name in names:
            if name not in known:
                raise MetricsError(
                    f"metrics are grouped by {name!r}, which is not a column of "
                    f"{records.partitions[0]}; its columns are {', '.join(known)}"
                )
        return {name: records.columns.column(name) for name in names}

    def _record_batch(
        self, prepared: PreparedBatch, learned: BatchResult, groups: Mapping[str, ArrowArray]
    ) -> int:
        """Count a batch's records, score its predictions, and return the number of examples trained on."""
        records = prepared.records
        batch = prepared.batch
        # The quarantine keeps its own offsets, and ignores records and dropped batches that it has counted.
        self.quarantine.add(records.rejected)
        # These compare the records with `positions`, so they must precede their advance.
        if self.validating:
            is_dropped = learned.dropped is not None
            self.outcomes.update(count_outcomes(prepared, self.positions, is_dropped=is_dropped))
            if prepared.raw is not None:
                self._buffer_loop_traffic(prepared.raw)

        is_new = self._advance_positions(batch.spans, records.skipped)
        if is_new and self.validating:
            self._count_untrained_records(prepared, learned)
        if learned.dropped is not None:
            is_counted = self.quarantine.drop_batch(batch.spans, learned.dropped)
            self.counters.batches_dropped += is_counted
            return 0
        labels = batch.labels
        if not is_new or learned.probabilities is None or labels is None:
            return 0

        if self.recent_batches is not None and self.validating:
            self.recent_batches.record(prepared, learned)
        predictions = _Predictions.of_batch(batch, learned.probabilities, learned.unshrunk)
        if prepared.arrivals is not None and prepared.arrivals.is_timed_by_label:
            batch = replace(batch, event_ts_us=records.event_ts_us)
        if learned.labels is not None:
            self._record_impressions(batch, learned.labels, predictions.unshrunk)
            self._send_further_labels_to_guard(prepared)
        if self.validating:
            self._score_batch(prepared, learned, batch, labels, predictions, groups)

        # A listing is a recommender's record of weight 0, which only adds its item to the catalog.
        listings = 0 if batch.kinds is None else int(batch.is_kind(Kind.LISTING).sum())
        trained = batch.size - listings
        self._record_event_times(batch.event_ts_us)
        self.counters.retimed += prepared.retimed
        self.examples += trained
        self.counters.catalog_updates += listings
        if self._on_batch is not None:
            self._on_batch(records, prepared.batch, predictions.scored)
        return trained

    def _count_untrained_records(self, prepared: PreparedBatch, learned: BatchResult) -> None:
        """Count a new batch's unusable records, duplicates, unused entries and catalog updates."""
        self._track_unusable_records(prepared, learned)
        self.counters.repeated += prepared.repeated
        columns = prepared.records.columns
        if columns.schema.get_field_index(UNUSED_ENTRIES) >= 0:
            unused_per_record = np.asarray(columns[UNUSED_ENTRIES].drop_null())
            self.counters.unused_entries += int(unused_per_record.sum())
        if prepared.updates is not None:
            self.counters.catalog_updates += prepared.updates.counted.batch.size

        is_dropped = learned.dropped is not None
        if self._observer is not None:
            dropped_examples = prepared.batch.size if is_dropped else 0
            self._observer.record_rejected(len(prepared.records.rejected) + dropped_examples)
        if self._on_scored is not None and (is_dropped or not prepared.batch.size):
            self._on_scored(prepared.records, None)

    def _score_batch(
        self,
        prepared: PreparedBatch,
        learned: BatchResult,
        batch: Batch,
        labels: F32,
        predictions: _Predictions,
        groups: Mapping[str, ArrowArray],
    ) -> None:
        """Pass a batch of the first pass to the metrics and the guard.

        batch: The examples of `prepared`, with the event times at which the metrics count them.
        """
        new_rows = self._known_records.new_rows(prepared.records, prepared.batch.event_ts_us)
        if new_rows is None:
            self._add_to_metrics(prepared, learned, batch, labels, predictions, groups)
        else:
            self.counters.already_trained += batch.size - len(new_rows)
            if len(new_rows):
                records = prepared.records.select_rows(new_rows)
                self._add_to_metrics(
                    replace(prepared, records=records, batch=select_rows(prepared.batch, new_rows)),
                    learned.select(new_rows),
                    select_rows(batch, new_rows),
                    labels[new_rows],
                    predictions.select(new_rows),
                    self.group_keys(records),
                )

        records = prepared.records
        if learned.labels is None:
            self._send_to_guard(batch, labels, predictions, learned, records.slate_starts)
        elif self._on_scored is not None:
            # _record_impressions() has passed a feed's batch to the guard.
            rows = predictions.predicted_rows()
            records = records.select_rows(rows)
            predictions = predictions.select(rows)
        if self._on_scored is not None and len(predictions.scored):
            self._on_scored(records, predictions.scored)

    def _add_to_metrics(
        self,
        prepared: PreparedBatch,
        learned: BatchResult,
        batch: Batch,
        labels: F32,
        predictions: _Predictions,
        groups: Mapping[str, ArrowArray],
    ) -> None:
        """Add examples that are new to the model to the metrics. See _score_batch() for the arguments."""
        if self._metrics.retrieval is not None and learned.retrieval is not None:
            self._metrics.retrieval.update(learned.retrieval, batch.event_ts_us)
        if not self._metrics.spec.has_labels:
            return

        records = prepared.records
        if learned.labels is not None:
            # A feed predicts only its impressions, so leave its events and catalog updates out of the metrics.
            rows = predictions.predicted_rows()
            has_only_events = batch.size > 0 and len(rows) == 0
            if has_only_events:
                return
            labels = learned.labels[rows]
            batch = replace(select_rows(batch, rows), labels=labels)
            records = records.select_rows(rows)
            groups = self.group_keys(records)
            predictions = predictions.select(rows)

        self._buffer.add_predictions(
            batch,
            labels,
            records.slate_starts,
            groups,
            scored=predictions.scored,
            at_training=predictions.at_training,
        )
        # The frozen model predicts now, so compare it with the live model's current predictions. The served
        # predictions are older.
        self._score_frozen_model(batch, labels, predictions.at_training)
        self._count_shrunk(predictions)
        if prepared.frozen or self._metrics.frozen_sums.pending:
            self._record_frozen_check(prepared, labels, predictions.at_training)

    def _send_to_guard(
        self,
        batch: Batch,
        labels: F32,
        predictions: _Predictions,
        learned: BatchResult,
        slates: I64,
    ) -> None:
        observer = self._observer
        if observer is None:
            return
        if self._metrics.spec.has_labels:
            observer.observe(batch, predictions.unshrunk, learned.gradients, slates)
            return

        # A recommender's `labels` are the weights of its events.
        self._send_events_to_guard(batch, weights=labels)
        if learned.retrieval is not None:
            observer.record_hits(learned.retrieval)

    def _count_shrunk(self, predictions: _Predictions) -> None:
        """Count, for each label, the predictions that train.floor changed."""
        per_label = metrics_of_each_label(self._metrics)
        is_shrunk = (predictions.unshrunk != predictions.at_training).reshape(-1, len(per_label))
        for head, metrics in enumerate(per_label):
            metrics.shrunk += int(np.count_nonzero(is_shrunk[:, head]))

    def _buffer_loop_traffic(self, raw: MicroBatch) -> None:
        """Buffer a closed loop's records for the earnings metrics, except those that were already counted."""
        if any(span.begin < self.positions.get(span.partition, 0) for span in raw.spans):
            raw = raw.select_rows(raw.rows_from_offsets(self.positions))
        self._buffer.add_loop_records(raw.columns)

    def _record_impressions(self, batch: Batch, clicks: F32, predictions: F32) -> None:
        """Pass all of a feed's impressions to the guard, and count those that the click model could not predict."""
        rows = np.flatnonzero(~np.isnan(clicks))
        self.counters.unscored_impressions += int(np.isnan(predictions[rows]).sum())
        if self._observer is not None and self.validating:
            shown = replace(select_rows(batch, rows), labels=clicks[rows])
            self._observer.observe(shown, predictions[rows], gradients=None)

    def _send_further_labels_to_guard(self, prepared: PreparedBatch) -> None:
        """Pass a feed's labels after the click to the guard. They may be in records that are not examples."""
        if self._observer is None or not self.validating or prepared.seen is None:
            return
        records = prepared.seen.batch
        if records.impressions is not None and records.impressions.label_count:
            is_original = ~records.is_kind(Kind.READ)
            self._observer.record_further_labels(records.impressions.labels[is_original])

    def _send_events_to_guard(self, batch: Batch, weights: F32) -> None:
        """Pass the features of a recommender's events to the guard, without catalog updates or labels."""
        if self._observer is not None:
            events = batch if weights.all() else select_rows(batch, np.flatnonzero(weights))
            zeros = np.zeros(events.size, np.float32)
            events = replace(events, labels=zeros, weights=None)
            self._observer.observe(events, zeros, gradients=None)

    def _score_frozen_model(self, batch: Batch, labels: F32, live: F32) -> None:
        """Score a sample of the batch with the frozen comparison model too, if there is one."""
        sample = None if self._frozen is None else self._frozen.predict_sample(batch)
        if sample is not None:
            rows, frozen = sample
            if batch.sampling is not None:
                frozen = batch.sampling.predictions(frozen)
            weights = batch.example_counts(labels)
            weights = None if weights is None else weights[rows]
            self._metrics.add_frozen_predictions(
                live[rows], frozen, labels[rows], batch.event_ts_us[rows], weights
            )

    def _record_frozen_check(self, prepared: PreparedBatch, labels: F32, live: F32) -> None:
        """Compare live predictions with those that the frozen check made in advance (worker.lookahead).

        Later examples get more weight, because the check is meant to assess the latest model. Each label's
        `frozen_sums.pending` holds the predictions that await their examples, by example key.
        """
        batch = prepared.batch
        keys = prepared.example_keys()
        age = max(self.examples, prepared.records.begin) + batch.size
        counts = batch.example_counts(labels)
        weights = np.full(batch.size, float(age)) * (1 if counts is None else counts)
        live, labels = np.atleast_3d(np.array([live, labels]))  # each is [example, label]

        for head, metrics in enumerate(metrics_of_each_label(self._metrics)):
            sums = metrics.frozen_sums
            of_numbers = metrics.spec.of_numbers
            score = partial(
                sums.score, keys, live[:, head], labels[:, head], weights, of_numbers=of_numbers
            )
            if metrics.spec.is_ranked:
                score = partial(score, slates=prepared.records.slate_starts)

            # Score the previous check's predictions for this batch first, and then those of a check that starts here.
            score()
            if prepared.frozen:  # a new check discards the previous check's unscored predictions
                self._buffer.flush_predictions()
                sums.constant = metrics.running.mean_label()
                sums.pending = {key: values[head] for key, values in prepared.frozen.items()}
                score()

    def _track_unusable_records(self, prepared: PreparedBatch, learned: BatchResult) -> None:
        """Pass a batch's counts to the usability check. Skipped and lost records are neither usable nor unusable."""
        records = prepared.records
        rejected = [
            record
            for record in records.rejected
            if reason_code(record.reason) is not ReasonCode.LOST
        ]
        # A record is lost if it could not be read again after a failure, which is no fault of the data.
        lost = len(records.invalid_records) - len(rejected)
        count = records.end - records.begin - records.skipped - lost
        if prepared.arrivals is not None:
            # With a label delay, each record is read again when its label arrives. Count only the rejected rereads.
            count += sum(pass_number(record.partition) == LABELS for record in rejected)
            count -= prepared.arrivals.label_count
        self._usability.record(count, rejected, learned.dropped)

        if self.recent_records is not None:
            record_quarantined(self.recent_records, prepared, count, learned.dropped)

    def _record_event_times(self, event_ts_us: I64) -> None:
        """Advance the event clock, and count the examples that are late relative to the clock at their arrival."""
        if not len(event_ts_us):
            return
        clock = np.maximum(np.maximum.accumulate(event_ts_us), self.event_ts_us)
        if self._lateness_us is not None and self.validating:
            self.counters.late += int(np.count_nonzero(clock - event_ts_us > self._lateness_us))
        self.event_ts_us = int(clock[-1])
        first_us = int(event_ts_us.min())
        if self._first_event_ts_us is None or first_us < self._first_event_ts_us:
            self._first_event_ts_us = first_us

    def _advance_positions(self, spans: Spans, skipped: int) -> bool:
        """Advance the stream offsets past a batch. Return False if the batch was already recorded."""
        moved = {
            span.partition: span.end
            for span in spans
            if span.end > self.positions.get(span.partition, 0)
        }
        self.positions.update(moved)
        self.counters.passed_over += skipped if moved else 0
        return bool(moved)
