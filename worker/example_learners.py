"""Per-example learners, in which each example sees the updates of all earlier examples."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import NonFiniteGradientError
from trilith.ingest.errors import WorkerError
from trilith.model.batch import Inputs
from trilith.model.flatten import flatten
from trilith.model.loss import loss_of, sigmoid
from trilith.model.model import LayeredModel
from trilith.model.models.linear import LINEAR
from trilith.model.normalised import QUANTILES, Normaliser, initial_logit_of
from trilith.model.platt import SCALING, log_odds, scaling_of
from trilith.model.sample_weights import with_scaled_weights
from trilith.model.stacking import STACKING, stacking_of
from trilith.model.tiers import TieredModel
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
        self._model = model
        self._compensation = compensation
        self._loss = loss_of(model)
        self._initial_logit = np.float32(initial_logit_of(model))
        self._scaling, self._stacking = scaling_of(model), stacking_of(model)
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
        self._normaliser = Normaliser(self._stacking.inner_layout if self._stacking else layout)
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
        if (self._scaling or self._stacking) and batch.size:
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
        """Return the updates of stacking and calibration, and append their predictions to `final`."""
        logits, updates = log_odds(probabilities), {}
        if self._stacking is not None:
            if STACKING not in examples.statistics:
                updates = self._stacking.observed(batch, logits)
            logits = self._stacking.corrected(batch.dense, logits, dense[STACKING])
        if self._scaling is None:
            final.append(sigmoid(logits))
            return updates
        final.append(self._scaling.scaled(batch, logits, dense[SCALING]))
        return {**updates, SCALING: self._scaling.observed(batch, logits, dense[SCALING])}

    def _push_of(self, ready: Ready) -> ExamplePush:
        numbers = ready.prepared.batch.dense
        if self._stacking is not None:
            numbers = numbers.take(self._stacking.kept, axis=1)
        quantiles = self._normaliser.gradient(numbers)
        known = self._shard.pull_dense()[QUANTILES] if quantiles else None
        inputs = self._normaliser.scores(numbers, known, quantiles)
        return replace(self._flat(ready), inputs=inputs, statistics=quantiles)

    def _flat(self, ready: Ready) -> ExamplePush:
        batch = ready.prepared.batch
        flat = ready.flat or flatten(batch, self._fields)
        return self.examples_of(batch, flat, ready.prepared.slates)

    def examples_of(self, batch: Batch, flat: Flat, slates: I64 | None = None) -> ExamplePush:
        """Return a batch as a push of examples, with its numeric inputs as they are."""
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
            logits=np.full(batch.size, self._initial_logit) if self._initial_logit else None,
        )


class TieredLearner(ExampleLearner):
    """A per-example learner that adds the logits of a frozen base model to those of the trained model."""

    _model: TieredModel

    def _push_of(self, ready: Ready) -> ExamplePush:
        batch, dense = ready.prepared.batch, self._shard.pull_dense()
        examples = super()._push_of(ready)
        if not batch.size:
            return examples
        return replace(
            examples,
            logits=self._initial_logit + self._model.base_logits(batch, dense),
            statistics={**examples.statistics, **self._model.successor(dense)},
        )


class LayeredLearner(ExampleLearner):
    """A learner that trains a deep model's factorization machine per example and its layers per batch.

    The model therefore starts out like a plain factorization machine and adapts just as quickly.
    """

    needs_lookups = True
    _model: LayeredModel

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
            logits=self._initial_logit + found.layers,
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
    kind = ExampleLearner
    if isinstance(model, LayeredModel):
        kind = LayeredLearner
    elif isinstance(model, TieredModel):
        kind = TieredLearner
    return kind(layout, client, generation, stages, model, compensation)


def has_local_shard(client: RoutingClient) -> bool:
    """Return whether the job's only shard is in this process, as per-example training requires."""
    return len(client.shards) == 1 and isinstance(client.shards[0], ExampleShard)
