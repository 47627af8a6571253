"""Per-example learners, in which each example sees the updates of all earlier examples."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import NonFiniteGradientError
from trilith.ingest.errors import WorkerError
from trilith.model.batch import Inputs
from trilith.model.flatten import flatten
from trilith.model.loss import sigmoid
from trilith.model.models import build_model
from trilith.model.models.linear import LINEAR
from trilith.model.pipeline import Pipeline
from trilith.model.platt import log_odds
from trilith.model.sample_weights import with_scaled_weights
from trilith.model.stage import PipelineSpec
from trilith.ps.handle import ExampleShard
from trilith.ps.messages import ExamplePush, RowGradients
from trilith.worker.learners import Ready, SynchronousLearner
from trilith.worker.step import (
    BatchResult,
    empty_step,
    errors_of,
    labels_of,
    names_of,
    projected,
    spans_of,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.model.flatten import Flat
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.worker.stages import Stages
    from trilith.worker.step import Compensation


class ExampleLearner(SynchronousLearner):
    """A learner that trains logistic regression or a factorization machine one example at a time.

    The job's only shard must be in this process, because a single call reads and writes its rows.
    """

    needs_lookups = False

    def __init__(
        self,
        layout: FeatureLayout,
        client: RoutingClient,
        generation: int,
        stages: Stages,
        model: Model | None = None,
        compensation: Compensation | None = None,
    ) -> None:
        """Create the learner. It uses `model` exclusively until close(). Without a model, the loss is
        logistic.

        Raises WorkerError if the features span several tables or the job has several shards.
        """
        super().__init__(generation, stages)
        if model is None:
            model = Pipeline(partial(build_model, "logistic"), PipelineSpec(layout, initial_bias=0))
        self._model = Pipeline.of(model)
        self._compensation = compensation
        self._loss = self._model.loss
        tables = list(layout.tables)
        if len(tables) != 1:
            raise WorkerError(
                f"per-example training needs all features in one table, not in {len(tables)} "
                f"({', '.join(tables)}); use one table, or set grain: batch"
            )
        if len(client.shards) != 1:
            raise WorkerError(
                f"per-example training needs one shard, not {len(client.shards)}; set shards: 1, or "
                "grain: batch"
            )
        self._table = tables[0]
        self._fields = layout.fields
        # If each field has one fid and its own slot, no example can contain a fid twice.
        self._distinct = all(field.pooling is None for field in layout.fields) and len(
            {field.slot for field in layout.fields}
        ) == len(layout.fields)
        shard = client.shards[0]
        if not isinstance(shard, ExampleShard):
            raise WorkerError(
                "per-example training needs the shard in the worker's process; set grain: batch, or "
                "run the job in one process"
            )
        self._shard = shard

    def _learn(self, ready: Ready) -> BatchResult:
        clock = self._stages.clock
        began_s = clock.monotonic_s()
        dense = {} if ready.prepared.batch.weights is None else self._shard.pull_dense()
        batch, histogram, unit = with_scaled_weights(ready.prepared.batch, self._loss, dense)
        examples = self._push_of(ready._replace(prepared=replace(ready.prepared, batch=batch)))
        if histogram:
            examples = replace(examples, statistics={**examples.statistics, **histogram})
        if (state := ready.state).updates:
            event_ts_us = max(examples.event_ts_us, state.event_ts_us)
            updates = {**examples.state, **state.updates}
            examples = replace(examples, state=updates, event_ts_us=event_ts_us)
        final: list[F32] = []
        if self._model.outputs and batch.size:
            observed = partial(self._observed, batch, examples, self._shard.pull_dense(), final)
            examples = replace(examples, observed=observed)
        try:
            learned = self._shard.learn_examples(examples)
            learned = final[0] if final else learned
            return BatchResult(learned, gradients=examples.statistics, metrics_unit=unit)
        except NonFiniteGradientError as error:
            reason = f"{error.where} are not finite or too large"
            step = empty_step(batch).without_gradients(reason)
            receipt = self._shard.push(step.push(self._generation, state))
            return BatchResult(None, reason if receipt.applied else None)
        finally:
            self._stages.add("compute", clock.monotonic_s() - began_s)

    def _observed(
        self,
        batch: Batch,
        examples: ExamplePush,
        dense: Mapping[str, F32],
        final: list[F32],
        probabilities: F32,
    ) -> Mapping[str, F32]:
        """Return the updates of the output stages, and append their predictions to `final`."""
        inputs = Inputs(batch, {}, {}, dense)
        logits, updates = self._model.finish(log_odds(probabilities), inputs, examples.statistics)
        final.append(sigmoid(logits))
        return updates

    def _push_of(self, ready: Ready) -> ExamplePush:
        model = self._model
        dense = self._shard.pull_dense() if model.core_layout.numbers or model.offsets else {}
        inputs, offsets, updates = model.prepare_examples(ready.prepared.batch, dense)
        return replace(self._flat(ready), inputs=inputs, logits=offsets, statistics=updates)

    def _flat(self, ready: Ready) -> ExamplePush:
        batch = ready.prepared.batch
        flat = ready.flat or flatten(batch, self._fields)
        return self.examples_of(batch, flat, ready.prepared.slates)

    def examples_of(self, batch: Batch, flat: Flat, slates: I64 | None = None) -> ExamplePush:
        """Return a batch as a push of examples, before any stage has run."""
        return ExamplePush(
            spans=spans_of(batch),
            event_ts_us=int(batch.event_ts_us.max(initial=0)),
            ingest_us=batch.ingest_us,
            generation=self._generation,
            table=self._table,
            dense=LINEAR,
            fids=flat.fids,
            offsets=flat.offsets,
            values=flat.values,
            inputs=batch.dense,
            labels=labels_of(batch),
            loss=self._loss.kind,
            known=self._loss.variable,
            distinct=self._distinct,
            state=names_of(batch),
            fields=len(self._fields),
            field_offsets=flat.field_offsets,
            importance=batch.weights,
            slates=slates,
        )


class LayeredLearner(ExampleLearner):
    """A learner that trains a deep model's factorization machine per example and its layers per batch.

    The model therefore starts out like a plain factorization machine and adapts just as quickly.
    """

    needs_lookups = True

    def _push_of(self, ready: Ready) -> ExamplePush:
        batch, lookups = ready.prepared.batch, ready.lookups
        if batch.size == 0:
            return super()._push_of(ready)
        fids = {table: lookup.fids for table, lookup in lookups.items()}
        pulled = self._shard.begin_pull(fids, dense=True).result()
        found = self._model.forward_layered(Inputs(batch, lookups, pulled.rows, pulled.dense))
        predictions = self._loss.predictions(found.logits)
        taught = self._model.backward_layers(
            errors_of(batch, self._loss, found.logits, predictions)
        )
        lookup = lookups[self._table]
        vectors, origin = RowGradients(lookup.fids, taught.rows[self._table], lookup.counts), None
        if self._compensation is not None:
            vectors = projected(vectors, pulled.rows[self._table])
            origin = self._compensation.origin(ready.prepared, pulled)
        return replace(
            self._flat(ready),
            inputs=found.inputs,
            logits=found.layers,
            vectors=vectors,
            origin=origin,
            statistics=taught.dense,
        )


def example_learner(
    model: Model,
    layout: FeatureLayout,
    client: RoutingClient,
    generation: int,
    stages: Stages,
    compensation: Compensation | None = None,
) -> ExampleLearner:
    """Create a per-example learner. Raises WorkerError unless the job has one table and one local shard."""
    kind = LayeredLearner if Pipeline.of(model).is_layered else ExampleLearner
    return kind(layout, client, generation, stages, model, compensation)


def has_local_shard(client: RoutingClient) -> bool:
    """Return whether the job's only shard is in this process, as per-example training requires."""
    return len(client.shards) == 1 and isinstance(client.shards[0], ExampleShard)
