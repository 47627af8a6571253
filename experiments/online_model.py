"""A job's model that trains and predicts on given records in the calling thread."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.clock import SystemClock
from trilith.job import parse_job
from trilith.job.spec_builder import build_spec
from trilith.model.assembly.assemble import concat_batches
from trilith.model.batch import Batch, Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.pipeline import Pipeline
from trilith.model.stages.tiers import BASE
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.shard.shard import Shard
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.served_blocks import build_replica
from trilith.worker.learner_factory import LearnerFactory, ModelParts
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.replay import with_replays

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.base.arrays import F32, I64
    from trilith.model.model import Model
    from trilith.model.stages.tiers import FrozenBases
    from trilith.ps.stream import Span
    from trilith.worker.learning.learners import BatchOutcome

TIME = "event_ts_us"
# Records of whole pages: those of Globo have two each.
PAGES = 128


class OnlineModel:
    """Learns as `trilith train` does, from any records in any order."""

    def __init__(self, bases: FrozenBases | None = None, **job: Any) -> None:
        """bases: what it learns over; None: nothing. job: sections of a job file; features, model and label at least."""
        settings = {"job": "experiment", "source": {"format": "synthetic", "records": 1}, **job}
        plan = build_spec(parse_job(json.dumps(settings)))
        self._examples = plan.examples
        self.metrics_spec = plan.train.metrics
        layout = self.layout = plan.examples.features.layout

        def make_model() -> Model:
            model = Pipeline.from_model(plan.make_model())
            if bases is None:
                return model
            options = {**model.spec.options, BASE: bases}
            return Pipeline(lambda _: model.core, replace(model.spec, options=options))

        self._model, spec = make_model(), plan.shards[0]
        if bases is not None:
            shape = self._model.dense_shapes()[BASE]
            assert shape.optimizer is not None  # noqa: S101
            named = DenseSpec(BASE, shape.shape, shape.optimizer)
            spec = replace(spec, dense=(*spec.dense, named))
        self._shard = Shard(spec)
        # Of the first table.
        self.table = self._shard.table(spec.tables[0].name)
        self._batch_size = plan.train.batch_size
        self._client = RoutingClient([self._shard])
        replica = build_replica([spec], SystemClock(), make_model=make_model)
        # Answers requests as of the last publish().
        self.predictor = Predictor(plan.examples.features, make_model, replica, SystemClock())
        parts, training = ModelParts(layout, plan.shards), TrainingSettings(grain=plan.train.grain)
        self._learners = LearnerFactory(make_model(), parts, training, StageTimer(SystemClock()))
        self._learner = self._learners.make_learner(self._client)
        self._lookups = LookupBuilder(layout.tables)
        # All that was learned from, in pieces of one size.
        self._past: list[MicroBatch] = []
        self._stream = prepare_batches(self._latest(), self._examples)
        if plan.train.replay is not None:
            self._stream = with_replays(self._stream, plan.train.replay, self._past_batch)
        self._ready = self._learners.prepare_batches(self._stream, self._learner)

    def restore(self, other: OnlineModel) -> None:
        """Give this untrained model the weights and the optimizer state of another model of the same job."""
        state = other._shard.export(0)
        for name, rows in state.tables.items():
            self._shard.load(name, rows, fresh=True)
        self._shard.finish_restore(replace(state, positions={}))

    def predict(self, records: pa.RecordBatch) -> F32:
        """The probability of each record, float32[n]."""
        if not records.num_rows:
            return np.empty(0, np.float32)
        times_us = _times(records)
        features = self._examples.features.extract(records, times_us)
        batch = Batch(features.size, features.columns, features.dense, times_us)
        return Pipeline.from_model(self._model).loss.predictions(self.logits(batch))

    def logits(self, batch: Batch) -> F32:
        """Of examples with these features, float32[size]."""
        lookups = self._lookups.build(batch)
        fids = {table: lookup.fids for table, lookup in lookups.items()}
        pulled = self._client.begin_pull(fids, dense=True).result()
        return self._model.forward(Inputs(batch, lookups, pulled.rows, pulled.dense))

    def publish(self) -> None:
        """Have the predictor answer with all that was learned."""
        self.predictor.replica.apply(self._shard.seal(SystemClock().now_us()))

    def follow(self, records: pa.RecordBatch) -> F32:
        """Learn in batches of the job's size; what was predicted of each record before it was learned from, float32[n]."""
        found = [np.empty(0, np.float32)]
        for begin in range(0, records.num_rows, self._batch_size):
            learned = self.train_batch(records.slice(begin, self._batch_size)).learned
            if learned.probabilities is None:
                raise RuntimeError(f"a batch was dropped: {learned.dropped}")
            found.append(learned.probabilities)
        return np.concatenate(found)

    def predict_and_train_slates(self, records: pa.RecordBatch) -> F32:
        """The same, but some pages are predicted whole before they are learned from: else one label gives the next away."""
        found = [np.empty(0, np.float32)]
        for begin in range(0, records.num_rows, PAGES):
            found.append(self.predict(records.slice(begin, PAGES)))
            self.learn(records.slice(begin, PAGES))
        return np.concatenate(found)

    def learn(self, records: pa.RecordBatch) -> int:
        """Learn from records with labels, or from those that the job samples, as one batch; how many these are."""
        return self.train_batch(records).prepared.batch.size

    def train_batch(self, records: pa.RecordBatch) -> BatchOutcome:
        """Train on the records as one batch, and return its features and its predictions from before training."""
        begin = self._past[-1].end if self._past else 0
        places, times_us = np.arange(begin, begin + records.num_rows), _times(records)
        self._past.append(
            MicroBatch(
                begin,
                begin + records.num_rows,
                ("experiment",),
                (begin,),
                None,
                places,
                records,
                times_us,
            )
        )
        ready = next(self._ready)
        invalid = ready.prepared.records.invalid_records
        assert not invalid, invalid[0]  # noqa: S101
        self._learner.enqueue(ready)
        self._learner.train_next()
        [outcome] = self._learner.collect()
        return outcome

    def _latest(self) -> Iterator[MicroBatch]:
        while True:
            yield self._past[-1]

    def _past_batch(self, span: Span) -> Batch:
        """What was learned from some records."""
        piece_size = self._past[0].end
        pieces = self._past[span.begin // piece_size : -(-span.end // piece_size)]
        pieces[-1] = pieces[-1].split_at(span.end)[0]
        pieces[0] = pieces[0].split_at(span.begin)[1]
        return concat_batches(
            [prepared.batch for prepared in prepare_batches(pieces, self._examples)]
        )


def _times(records: pa.RecordBatch) -> I64:
    times_us: I64 = records[TIME].to_numpy()
    return times_us
