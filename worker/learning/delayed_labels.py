"""Simulate delayed labels in a replay: predict each example when it is shown, and train when its label arrives.

The stream delivers each record twice: in its own partition when it is shown, and in a *label partition* when its label
arrives. That partition's name is the original one with a suffix that starts with "#". `Arrivals` describes each
delivery of a batch: `places` has its position in the merged stream, and `offsets` has the record's offset in the
source, which is the same both times and so addresses the saved values. A *row* indexes the arrays of `Arrivals`.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import WorkerError
from trilith.ingest.sources.ordering.passes import LABELS, pass_number
from trilith.model.assembly.assemble import select_rows
from trilith.model.features.lookup import LookupBuilder
from trilith.model.pipeline import Pipeline
from trilith.worker.learning.served_values import ServedValues
from trilith.worker.learning.step import predict_batch
from trilith.worker.stream.waiting_folder import SEGMENT_RECORDS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import I64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.stream import Span
    from trilith.worker.stream.counted import CountedExamples
    from trilith.worker.stream.delayed import Arrivals
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.waiting_folder import WaitingFolder


class DelayedLabels:
    """Saves each example's features and prediction when it is shown, and restores them when its label arrives.

    The enrichment step uses this in a replay with delayed labels (docs/design/joiner.md#replay). The values are saved
    before their records are pushed, so a job that resumes from any checkpoint finds them. Not thread-safe.
    """

    def __init__(
        self,
        model: Model,
        client: RoutingClient,
        layout: FeatureLayout,
        enrichers: Sequence[Enricher],
        folder: WaitingFolder,
    ) -> None:
        self._model = model
        self._loss = Pipeline.from_model(model).loss
        self._folder = folder
        self._client = client.clone()
        self._lookups = LookupBuilder(layout.tables)
        self._values = ServedValues(folder, layout, enrichers, self._loss.heads)
        # Saved values are stored in numbered segment files. This maps each partition of labels to a pair: the oldest
        # segment that is still needed, and the partition's offset at the time that the previous segment was released.
        self._oldest: dict[str, tuple[int, int]] = {}

    def find_unmatched_labels(self, prepared: PreparedBatch, arrivals: Arrivals) -> tuple[I64, I64]:
        """Return the stream positions of the labels that cannot be trained on, as (dropped, lost).

        A label is dropped if its record was discarded instead of predicted, and lost if its saved features are missing.
        """
        # A delivery is usable if it is in `seen`, because it was neither rejected nor dropped as a duplicate.
        usable = np.empty(0, np.int64) if prepared.seen is None else prepared.seen.places
        is_dropped, is_lost = np.zeros((2, len(arrivals.places)), np.bool_)
        is_usable = np.isin(arrivals.places, usable)

        for span, rows in _group_by_partition(arrivals, labels=True):
            offsets = arrivals.offsets[rows]
            with _translate_disk_errors():
                is_saved, was_discarded = self._values.find(span.partition, offsets)

            # Records that are shown in this same batch have not been saved yet, so look for them in the batch.
            for shown, shown_rows in _group_by_partition(arrivals, labels=False):
                if span.partition.startswith(f"{shown.partition}#"):
                    is_shown_now = (shown.begin <= offsets) & (offsets < shown.end)
                    served_offsets = arrivals.offsets[shown_rows[is_usable[shown_rows]]]
                    is_served = np.isin(offsets, served_offsets)
                    is_saved[is_shown_now] = is_served[is_shown_now]
                    was_discarded[is_shown_now] = ~is_served[is_shown_now]

            is_dropped[rows] = was_discarded
            is_lost[rows] = ~is_saved & ~was_discarded
        return arrivals.places[is_dropped & is_usable], arrivals.places[is_lost & is_usable]

    def record_predictions(
        self, arrivals: Arrivals, seen: CountedExamples | None, enriched: Batch
    ) -> None:
        """Predict the newly shown examples with the current weights, and save their features and predictions.

        seen: The batch's records that read or update state.
        enriched: The same records with their stateful features filled in.
        """
        places = np.empty(0, np.int64) if seen is None else seen.places
        arrival_rows = arrivals.rows_at_positions(places)
        is_shown = ~arrivals.is_labeled[arrival_rows]
        if seen is not None:
            # A record without a slate only updates state (CountedExamples.with_reads_at_slate_starts).
            is_shown &= seen.groups >= 0

        # Select the shown examples in stream order, because ServedValues.put() needs ascending offsets.
        shown = np.flatnonzero(is_shown)
        shown = shown[np.argsort(places[shown], kind="stable")]
        batch = replace(select_rows(enriched, shown), labels=None)
        shown_rows = arrival_rows[shown]

        predictions = np.empty(0, np.float32)
        if batch.size:
            predictions = predict_batch(
                self._model, self._client, self._lookups, batch, self._client.training_pull
            )
        batch = replace(batch, served=predictions)

        for span, rows in _group_by_partition(arrivals, labels=False):
            examples = np.flatnonzero(np.isin(shown_rows, rows))
            offsets = arrivals.offsets[shown_rows[examples]]
            with _translate_disk_errors():
                self._values.put(span, offsets, select_rows(batch, examples))

    def with_served_values(
        self, prepared: PreparedBatch, arrivals: Arrivals, batch: Batch
    ) -> Batch:
        """Return the training batch with the stateful features and predictions that were served."""
        assert batch.labels is not None  # noqa: S101  # a training batch has labels
        batch = replace(batch, served=np.full_like(batch.labels, np.nan))
        arrival_rows = arrivals.rows_at_positions(prepared.records.places)  # one for each example
        items = prepared.records.item_indices()
        for span, rows in _group_by_partition(arrivals, labels=True):
            examples = np.flatnonzero(np.isin(arrival_rows, rows))
            offsets = arrivals.offsets[arrival_rows[examples]]
            with _translate_disk_errors():
                batch = self._values.restore_into(
                    batch, examples, span.partition, offsets, items[examples]
                )
                self._release_segments(span, int(arrivals.oldest[rows].max(initial=0)))
        return batch

    def _release_segments(self, span: Span, oldest: int) -> None:
        """Mark a file of saved feature values for deletion once all of its records have their labels, as of `span`.

        oldest: The source offset before which no record still waits for its label.
        """
        previous_segment, previous_release = self._oldest.get(span.partition, (0, 0))
        first_needed_segment = oldest // SEGMENT_RECORDS
        if first_needed_segment > previous_segment:
            if self._folder.is_temporary:
                # No checkpoint uses a temporary folder, so the stream rewinds only if a standby takes over. A standby
                # lags by less than one segment, so the segments that earlier calls marked can be deleted now.
                self._folder.retain_from({span.partition: previous_release})
            self._folder.mark_segments_done(span.partition, oldest, span.end)
            self._oldest[span.partition] = first_needed_segment, span.end


def _group_by_partition(arrivals: Arrivals, *, labels: bool) -> Iterator[tuple[Span, I64]]:
    """Yield each label partition's span and rows. If `labels` is False, use the partitions of shown records instead."""
    for span in arrivals.spans:
        if (pass_number(span.partition) == LABELS) == labels:
            number = arrivals.partitions.index(span.partition)
            yield span, np.flatnonzero(arrivals.origins == number)


@contextmanager
def _translate_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise WorkerError(
            f"cannot keep served predictions until their labels arrive: {error}; free some disk "
            "space, or move the store (without a store, set TMPDIR)"
        ) from error
