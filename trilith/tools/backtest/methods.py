"""The periodic retraining methods that a backtest compares with online training."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.stream.events import EventChunk
from trilith.model.assembly.assemble import select_rows
from trilith.model.features.lookup import LookupBuilder
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.tools.backtest.replay import first_label_column
from trilith.worker.learner_factory import LearnerFactory, ModelParts
from trilith.worker.learning.step import predict_batch
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import PreparedBatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import F32, I64
    from trilith.base.clock import Clock
    from trilith.job.model_spec import ModelSpec
    from trilith.tools.backtest.replay import ReplayedLog

# The number of examples that are read from the log's files at once.
ROWS_AT_ONCE = 8_192


class RetrainingMethod(Protocol):
    """A way to retrain periodically. Examples are given as row numbers of the log.

    is_incremental: Whether retrain() only trains on the examples that are new since its last call.
    """

    name: str
    is_incremental: bool

    def retrain(self, known: I64) -> None:
        """Train on the examples whose labels have arrived, given in the order of arrival."""
        ...

    def predict(self, rows: I64) -> F32:
        """Return the predictions of the job's first label, float32[n]."""
        ...


class BaseRate:
    """The mean of the known labels, which any useful model must beat."""

    name = "base rate"
    is_incremental = False

    def __init__(self, log: ReplayedLog, *, of_numbers: bool) -> None:
        self._log = log
        self._is_regression = of_numbers
        self.mean = 0.0

    def retrain(self, known: I64) -> None:
        labels = self._log.labels
        weights = self._log.weights
        known = known[~np.isnan(labels[known])]
        counts = np.ones(len(known)) if weights is None else weights[known].astype(np.float64)

        # For a binary label, add one pseudo-example with the label 0.5, so that the rate is never exactly 0 or 1.
        prior = 0.0 if self._is_regression else 1.0
        label_sum = counts @ labels[known] + prior / 2
        total_count = counts.sum() + prior
        self.mean = float(label_sum / (total_count or 1.0))

    def predict(self, rows: I64) -> F32:
        return np.full(len(rows), self.mean, np.float32)


class WarmStart:
    """Retrains the job's model by keeping its weights and training only on the labels that arrived since the last time."""

    name = "warm start"
    is_incremental = True

    def __init__(
        self, plan: ModelSpec, log: ReplayedLog, clock: Clock, between_batches: Callable[[], None]
    ) -> None:
        self._plan = plan
        self._log = log
        self._clock = clock
        self._between_batches = between_batches
        self._model = plan.make_model()
        self._lookups = LookupBuilder(plan.examples.features.layout.tables)
        self._random = np.random.default_rng(plan.train.seed)
        # The model has trained on this many of the known examples. Each call of retrain() only appends to them.
        self._known_count = 0
        # The next offset in the stream that _iter_batches() makes up.
        self._offset = 0
        self._reset_model()

    def retrain(self, known: I64) -> None:
        # Shuffle the examples, as a batch job would. In time order, the model would overfit the most recent ones.
        for number in range(self._plan.train.passes):
            self._train(self._random.permutation(known[self._known_count :]), is_repeat=number > 0)
        self._known_count = len(known)

    def predict(self, rows: I64) -> F32:
        batch = select_rows(
            replace(self._log.examples, labels=None, weights=None, sampling=None), rows
        )
        return first_label_column(predict_batch(self._model, self._client, self._lookups, batch))

    def _reset_model(self) -> None:
        """Start with new weights. The learner computes no statistics, because the examples already contain them."""
        plan = self._plan
        self._client = RoutingClient([Shard(spec) for spec in plan.shards])
        parts = ModelParts(plan.examples.features.layout, plan.shards)
        settings = TrainingSettings(grain=plan.train.grain)
        stages = StageTimer(self._clock)
        self._learners = LearnerFactory(plan.make_model(), parts, settings, stages)
        self._learner = self._learners.make_learner(self._client)
        self._known_count = self._offset = 0

    def _train(self, rows: I64, *, is_repeat: bool) -> None:
        # In a repeated pass, mark the examples as trained on before.
        batches = (
            batch.mark_already_trained(0) if is_repeat else batch
            for batch in self._iter_batches(rows)
        )
        for ready in self._learners.prepare_batches(batches, self._learner):
            self._learner.enqueue(ready)
            self._learner.train_next()
            self._learner.collect()
            self._between_batches()

    def _iter_batches(self, rows: I64) -> Iterator[PreparedBatch]:
        """Yield the examples as the next batches of a stream."""
        size = self._plan.train.batch_size
        batches_at_once = max(1, ROWS_AT_ONCE // size)
        for chunk in iter_chunks(rows, size * batches_at_once):
            batch = select_rows(self._log.examples, chunk)
            begin = self._offset
            self._offset = self._offset + batch.size
            columns = pa.RecordBatch.from_arrays([arrow_array(chunk)], ["row"])
            rows_read = EventChunk.from_rows("log", begin, columns)
            records = MicroBatch.from_chunk(rows_read, batch.event_ts_us, begin)
            yield from PreparedBatch(records, batch).split_every(size)


class FromScratch(WarmStart):
    """Retrains the job's model from new weights, on all labels that have arrived."""

    name = "from scratch"
    is_incremental = False

    def retrain(self, known: I64) -> None:
        self._reset_model()
        super().retrain(known)


def iter_chunks(rows: I64, size: int = ROWS_AT_ONCE) -> Iterator[I64]:
    """Yield consecutive parts of `rows` with at most `size` elements each."""
    for begin in range(0, len(rows), size):
        yield rows[begin : begin + size]
