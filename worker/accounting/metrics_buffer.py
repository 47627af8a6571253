"""Collect small batches, and add them to the metrics together. That is faster, and gives the same sums."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.stream.joiner_marks import COUNTER
from trilith.worker.metrics.groups import encode_groups

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import pyarrow as pa
    from numpy.typing import NDArray

    from trilith.base.arrays import F32, I64, U64
    from trilith.ingest.arrow import ArrowArray
    from trilith.model.batch import Batch
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# Predictions are scored this many at a time (benchmarks.train, lr_default_batch_vs_vw).
_SCORED_TOGETHER = 8_192
_LOOP_RECORDS_TOGETHER = 4 * _SCORED_TOGETHER


class _Unscored(NamedTuple):
    """One batch's arguments for ProgressiveMetrics.update()."""

    probabilities: F32
    labels: F32
    event_ts_us: I64
    slates: I64
    weights: F32 | None
    shown: U64 | None
    groups: Mapping[str, ArrowArray]
    users: U64 | None


class _UnscoredServed(NamedTuple):
    """One batch's arguments for ProgressiveMetrics.record_served()."""

    served: F32
    at_training: F32
    labels: F32
    event_ts_us: I64
    weights: F32 | None
    slates: I64
    groups: Mapping[str, ArrowArray]
    users: U64 | None


class MetricsBuffer:
    """The predictions and a closed loop's records that the metrics have not seen yet. Call flush() before reading those."""

    def __init__(self, metrics: ProgressiveMetrics) -> None:
        self._metrics = metrics
        self._unscored: list[_Unscored] = []
        self._unscored_served: list[_UnscoredServed] = []
        self._hashes: list[tuple[U64, F32]] = []  # the hashes of the rows, and their labels
        self._loop_records: list[pa.RecordBatch] = []
        self._loop_record_count = 0

    def add_predictions(
        self,
        batch: Batch,
        labels: F32,
        slates: I64,
        groups: Mapping[str, ArrowArray],
        *,
        scored: F32,
        at_training: F32,
    ) -> None:
        """Add a batch's predictions.

        scored: The served predictions if there are any, or else `at_training`.
        at_training: The predictions that were made just before training on the batch.
        """
        weights = batch.example_counts(labels)
        times_us = batch.event_ts_us
        spec = self._metrics.spec
        users = None if spec.user is None else batch.columns[spec.user].fids
        shown = None if spec.shown is None else batch.columns[spec.shown].fids

        if batch.served is not None:
            sliced = {name: groups[name] for name in spec.group_by}
            self._unscored_served.append(
                _UnscoredServed(
                    batch.served, at_training, labels, times_us, weights, slates, sliced, users
                )
            )

        if spec.impression_column is None:
            self._unscored.append(
                _Unscored(scored, labels, times_us, slates, weights, shown, groups, users)
            )
        else:
            # The slates of a slate column are closed at the end of an update. If their batches were buffered, the
            # ranking metrics would depend on when the buffer is flushed.
            encoded = encode_groups([groups])
            self._metrics.update(scored, labels, times_us, encoded, slates, weights, shown, users)

        if batch.hashes is not None:
            self._hashes.append((batch.hashes, labels if labels.ndim == 1 else labels[:, 0]))

        # Estimate the buffered examples as if all batches had this size.
        buffered = max(len(self._unscored), len(self._unscored_served), len(self._hashes))
        if buffered * batch.size >= _SCORED_TOGETHER:
            self.flush_predictions()

    def add_loop_records(self, records: pa.RecordBatch) -> None:
        """Add a closed loop's records, as they were read, for the earnings metrics."""
        from trilith.worker.metrics.earnings import loop_traffic_columns

        wanted = {COUNTER, *loop_traffic_columns(self._metrics.spec.loop)}
        names = [name for name in records.schema.names if name in wanted]
        if names and records.num_rows:
            self._loop_records.append(records.select(names))
            self._loop_record_count += records.num_rows
        if self._loop_record_count >= _LOOP_RECORDS_TOGETHER:
            self._flush_loop_records()

    def flush(self) -> None:
        """Pass everything to the metrics."""
        self.flush_predictions()
        self._flush_loop_records()

    def flush_predictions(self) -> None:
        """Pass the predictions to the metrics."""
        self._flush_hashes()
        self._flush_served()
        self._flush_unscored()

    def _flush_hashes(self) -> None:
        batches = self._hashes
        self._hashes = []
        if batches:
            hashes, labels = zip(*batches, strict=True)
            self._metrics.repeats.add(np.concatenate(hashes), np.concatenate(labels))

    def _flush_served(self) -> None:
        batches = self._unscored_served
        self._unscored_served = []
        if not batches:
            return

        served, at_training, labels, event_ts_us, weights, slates, groups, users = zip(
            *batches, strict=True
        )
        self._metrics.record_served(
            np.concatenate(served),
            np.concatenate(at_training),
            np.concatenate(labels),
            np.concatenate(event_ts_us),
            weights=_concatenate_optional(weights),
            slates=np.concatenate(slates),
            groups=encode_groups(groups),
            users=_concatenate_optional(users),
        )

    def _flush_unscored(self) -> None:
        batches = self._unscored
        self._unscored = []
        if not batches:
            return

        probabilities, labels, event_ts_us, slates, weights, shown, groups, users = zip(
            *batches, strict=True
        )
        self._metrics.update(
            np.concatenate(probabilities),
            np.concatenate(labels),
            np.concatenate(event_ts_us),
            groups=encode_groups(groups),
            records=np.concatenate(slates),
            weights=_concatenate_optional(weights),
            shown=_concatenate_optional(shown),
            users=_concatenate_optional(users),
        )

    def _flush_loop_records(self) -> None:
        batches = self._loop_records
        self._loop_records = []
        self._loop_record_count = 0
        if batches and self._metrics.earnings is not None:
            self._metrics.earnings.update(batches)


def _concatenate_optional[T: np.generic](arrays: Sequence[NDArray[T] | None]) -> NDArray[T] | None:
    """Concatenate a field that either all batches of a job have, or none."""
    present = [array for array in arrays if array is not None]
    return np.concatenate(present) if present else None
