"""Keep a worker's latest batches, and turn them into a sample on request (docs/design/state.md#recent-examples)."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.recent_examples import (
    MOST_BYTES,
    MOST_EXAMPLES,
    LabelColumn,
    RecentExamples,
    concatenate_slates,
)
from trilith.worker.learning.step import PredictedBatch, require_labels

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout
    from trilith.ps.shard.spec import ShardSpec
    from trilith.worker.learning.step import BatchResult
    from trilith.worker.stream.preparation import PreparedBatch

# Passing on a sample takes some tens of milliseconds, so these intervals keep its cost below 1%.
_FIRST_INTERVAL_S = 4.0
_LONGEST_INTERVAL_S = 30.0
# Lists are often far shorter than their limit, so the kept batches may have this many times a sample's estimated size.
_SIZE_MARGIN = 8


class RecentBatches:
    """The examples that one worker trained on last. Recording a batch copies nothing. Not thread-safe.

    recorded: The number of examples that were ever recorded.
    capacity: The most examples that the sample holds.
    """

    def __init__(
        self, layout: FeatureLayout, spec: ShardSpec, *, is_recommender: bool, share: float = 1.0
    ) -> None:
        """Start with an empty sample.

        is_recommender: Whether the job is a recommender or feed, whose events are not kept. If it has a scorer, the
            batch's result brings the examples on which the scorer trained, and those are kept.
        share: The worker's share of the job's sample.
        """
        self._layout = layout
        self._spec = spec
        self._is_recommender = is_recommender

        # An ID takes 8 bytes, and a number takes 4.
        example_bytes = 8 * layout.ids_per_example + 4 * layout.dense_width
        affordable = _SIZE_MARGIN * MOST_BYTES / max(1, example_bytes)
        self.capacity = math.ceil(share * min(MOST_EXAMPLES, affordable))
        self._most_bytes = math.ceil(share * MOST_BYTES)

        self.recorded = 0
        self._sample = RecentExamples()
        # The batches that are newer than the sample, and their total size.
        self._pending: deque[PredictedBatch] = deque()
        self._pending_examples = 0

    def record(self, prepared: PreparedBatch, learned: BatchResult) -> None:
        """Keep a trained batch, whose arrays must not change afterwards."""
        if learned.scorer_batch is not None:
            self._append(learned.scorer_batch)
        elif not self._is_recommender and learned.probabilities is not None:
            slates = prepared.records.slate_starts
            self._append(PredictedBatch(prepared.batch, learned.probabilities, slates))

    def sample(self) -> RecentExamples:
        """Return the latest examples."""
        if self._pending:
            extended = self._sample.extended([self._convert(self._pending)])
            self._sample = extended.tail(self.capacity, self._most_bytes)
            self._pending.clear()
            self._pending_examples = 0
        return self._sample

    def _append(self, predicted: PredictedBatch) -> None:
        size = predicted.batch.size
        if not size or not self.capacity:
            return

        self.recorded += size
        self._pending.append(predicted)
        self._pending_examples += size
        # Drop the oldest batches as long as the newer ones still fill the sample.
        while self._pending_examples - self._pending[0].batch.size >= self.capacity:
            self._pending_examples -= self._pending.popleft().batch.size

    def _convert(self, parts: Sequence[PredictedBatch]) -> RecentExamples:
        batches = [part.batch for part in parts]
        dense = np.concatenate([batch.dense for batch in batches])

        ids = {}
        for member in self._layout.fields:
            column = FidColumn.concatenate([batch.columns[member.name] for batch in batches])
            # A list feature has no offsets if every list has one ID, so give it the offsets 0, 1, 2, ...
            if member.pooling is not None and column.offsets is None:
                column = column.select_ids(slice(None), np.arange(len(dense) + 1))
            ids[member.name] = column

        return RecentExamples(
            event_ts_us=np.concatenate([batch.event_ts_us for batch in batches]),
            weights=np.concatenate([_example_weights(part) for part in parts]),
            slates=concatenate_slates([part.slates for part in parts]),
            ids=ids,
            numbers={name: dense[:, span] for name, span in self._layout.dense_slices.items()},
            label_columns=self._label_columns(parts),
            features=tuple(feature for feature in self._spec.features or () if feature.in_use),
        )

    def _label_columns(self, parts: Sequence[PredictedBatch]) -> dict[str, LabelColumn]:
        labels = np.concatenate([require_labels(part.batch) for part in parts])
        predictions = np.concatenate([_corrected_predictions(part) for part in parts])

        names = self._spec.labels or ()
        targets = dict(zip(names, self._spec.label_targets, strict=False))
        # Both arrays are [examples] or [examples, labels], and become [labels, examples].
        by_label = zip(names, np.atleast_2d(labels.T), np.atleast_2d(predictions.T), strict=False)
        return {
            name: LabelColumn(targets.get(name), values, predicted)
            for name, values, predicted in by_label
        }


class SampleSchedule:
    """Decides when to pass on a changed sample: whenever its size has doubled, and otherwise at growing intervals."""

    def __init__(self) -> None:
        self._size = 0
        self._first_s = math.inf
        self._due_s = -math.inf

    def is_due(self, size: int, now_s: float) -> bool:
        return size >= 2 * self._size or now_s >= self._due_s

    def record(self, size: int, now_s: float) -> None:
        """Record that a sample of this size was passed on."""
        self._size = size
        self._first_s = min(self._first_s, now_s)

        # Waiting for as long as the time since the first sample doubles the intervals.
        age_s = now_s - self._first_s
        self._due_s = now_s + min(max(age_s, _FIRST_INTERVAL_S), _LONGEST_INTERVAL_S)


def _example_weights(part: PredictedBatch) -> F32:
    counts = part.batch.example_counts(require_labels(part.batch))
    return np.ones(part.batch.size, np.float32) if counts is None else counts.astype(np.float32)


def _corrected_predictions(part: PredictedBatch) -> F32:
    sampling = part.batch.sampling
    return part.predictions if sampling is None else sampling.predictions(part.predictions)
