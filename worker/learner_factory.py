"""Build the steps and the learner for a model and a worker's settings."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.features.enricher import Enrichment, Examples
from trilith.model.features.lookup import LookupBuilder
from trilith.model.labeling.outliers import clip_outliers
from trilith.model.pipeline import Pipeline
from trilith.ps.client import RoutingClient
from trilith.ps.shard.layer_sync import has_large_layers
from trilith.ps.shard.shard import Shard
from trilith.worker.accounting.recent_batches import RecentBatches
from trilith.worker.learning.enrichment import EnrichmentStep, drop_examples, supervised_steps
from trilith.worker.learning.example_learners import create_example_learner, has_local_shard
from trilith.worker.learning.grain import trains_per_example
from trilith.worker.learning.id_rules import IdRules
from trilith.worker.learning.learners import (
    BatchLearner,
    Ready,
    SynchronousLearner,
    batches_with_lookups,
)
from trilith.worker.learning.pipeline import PipelinedLearner
from trilith.worker.learning.step import (
    Compensation,
    compute_checked_step,
    predict_batch,
    require_labels,
)
from trilith.worker.learning.step_runner import StepContext, StepRunner
from trilith.worker.outcomes import Outcome
from trilith.worker.stream.pacing import ALONE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.base.arrays import I64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.ps.messages import DensePull
    from trilith.ps.shard.spec import ShardSpec
    from trilith.worker.learning.learners import ExchangingLearner, Learner
    from trilith.worker.learning.step_runner import BatchStep, MakeSteps, TopKSampler
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.preparation import PreparedBatch

# These lower bounds keep logarithms finite.
_LEAST_PROBABILITY = 1e-7
_LEAST_LOSS = 1e-30


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The parts of a model that a worker needs besides the Model object (job.model_spec.ModelSpec.parts).

    make_steps: Returns the steps that the job's task runs on each batch before training.
    make_learner: Creates the learner that only sends a push, if those steps compute all of it.
    make_sampler: Creates the sampler of the top-k metrics for a given k, if the job has serve.recommend.
    stride: The job's model.stride, with which a retrieval loss trains on only one in this many examples, or 1.
    id_rules: The admission rules and TTLs. By default, they are those of `shards`, and apply only to embeddings.
    """

    layout: FeatureLayout
    shards: Sequence[ShardSpec] = ()
    enrichers: Sequence[Enricher] = ()
    make_steps: MakeSteps = supervised_steps
    make_learner: Callable[[RoutingClient, int, StageTimer], ExchangingLearner] | None = None
    make_sampler: Callable[[int], TopKSampler] | None = None
    stride: int = 1
    id_rules: IdRules | None = None

    @property
    def plans_pushes(self) -> bool:
        """Whether the steps compute the whole push."""
        return self.make_learner is not None

    def make_recent_batches(self, share: float = 1.0) -> RecentBatches:
        """Return an empty buffer for a share of the job's recent examples."""
        return RecentBatches(
            self.layout, self.shards[0], is_recommender=self.plans_pushes, share=share
        )


class LearnerFactory:
    """Builds the steps and the learner of each assignment. No other thread may use the Model object.

    It also predicts without training, for early stopping and the frozen check. These methods and prepare_batches() use
    the choices of the latest make_learner(): `_is_by_example`, `_dense` and `_item_sampling`.
    """

    def __init__(
        self, model: Model, parts: ModelParts, settings: TrainingSettings, stages: StageTimer
    ) -> None:
        self._model = model
        self._parts = parts
        self._layout = parts.layout
        self._id_rules = parts.id_rules or IdRules.of_embeddings(parts.shards)
        self._settings = settings
        self.stages = stages
        # Whether the current learner trains one example at a time.
        self._is_by_example = False
        # How pulls return the dense variables: True copies them, and "views" shares them with a shard in this process.
        # The next push changes such views, so only a worker that trains alone may use them.
        self._dense: DensePull = True
        self.has_large_layers = has_large_layers(parts.shards)

        self._item_sampling: BatchStep | None = None
        self._sampler: TopKSampler | None = None
        if parts.make_sampler is not None:
            self._sampler = parts.make_sampler(settings.metrics.ndcg_at)

    def make_learner(
        self,
        client: RoutingClient,
        generation: int = 0,
        pacing: Pacing = ALONE,
        *,
        may_hold_pushes: bool = False,
    ) -> StepRunner:
        """Return the steps and the learner of an assignment. Only one runner may be used at a time.

        may_hold_pushes: Whether the caller sends a held push (StepRunner.is_holding) with enqueue() or flush().
        """
        learner = self._choose_learner(client, generation, pacing)
        # The push of a worker that takes turns waits in the shards, and may have to be sent again.
        if isinstance(learner, SynchronousLearner) and not pacing.shares_partitions:
            learner.holds_pushes = may_hold_pushes and client.is_remote
        return self._with_steps(self._parts.make_steps, learner, client, pacing)

    def prepare_batches(
        self, batches: Iterable[PreparedBatch], learner: Learner
    ) -> Iterator[Ready]:
        """Yield the batches in the form that the learner takes."""
        if any(enricher.id_columns for enricher in self._parts.enrichers):
            # An enricher adds feature IDs later, so the lookups cannot be built yet.
            return batches_with_lookups(batches, self._layout, lookups=False)
        return batches_with_lookups(
            batches, self._layout, lookups=learner.needs_lookups, flat=self._is_by_example
        )

    def compute_loss(self, client: RoutingClient, batches: Iterable[PreparedBatch]) -> float:
        """Return the current model's total log loss or squared error on the batches, without training on them.

        For a model with several labels, the result is the geometric mean of the labels' totals.
        A module whose loss() is not calibrated is measured by that loss instead.
        """
        spec = self._settings.metrics
        held = [part for part in batches if part.batch.size]
        if spec.ranked:
            # Use every third batch, starting from the last, because a training step costs about three predictions.
            return self._compute_own_loss(client, held[::-3])

        # Clip extreme labels, so that a single outlier cannot dominate the loss.
        label_parts = [require_labels(part.batch) for part in held] or [np.zeros(1, np.float32)]
        remaining_labels = np.apply_along_axis(clip_outliers, 0, np.concatenate(label_parts))

        lookups = LookupBuilder(self._layout.tables)
        # This has one flag for each label of a model with several labels, and is otherwise a single flag.
        is_numeric = [of_numbers for _, of_numbers in spec.heads] or spec.of_numbers
        totals = np.zeros(1)  # it grows to one entry per label
        for part in held:
            batch = self._enriched_batch(client, part, lookups)
            predictions = predict_batch(self._model, client, lookups, batch, self._dense)
            labels, remaining_labels = np.split(remaining_labels, [part.batch.size])

            likelihoods = np.where(labels > 0, predictions, 1 - predictions)
            log_losses = -np.log(likelihoods.clip(_LEAST_PROBABILITY))
            squared_errors = np.square(predictions - labels, dtype=float)
            losses = np.where(is_numeric, squared_errors, log_losses)
            losses[np.isnan(predictions + labels)] = 0

            counts = part.batch.example_counts(labels)
            totals = totals + (losses.sum(axis=0) if counts is None else counts @ losses)
        return float(np.exp(np.log(totals.clip(_LEAST_LOSS)).mean()))

    def _enriched_batch(
        self, client: RoutingClient, prepared: PreparedBatch, lookups: LookupBuilder
    ) -> Batch:
        """Return the examples with their stateful features, without updating any state."""
        slates = prepared.records.slate_starts
        examples = Examples.for_training(prepared.batch, slates, lookups=lookups)
        Enrichment(self._parts.enrichers).run(examples, client.pull)
        return examples.to_batch()

    def _compute_own_loss(self, client: RoutingClient, held: Sequence[PreparedBatch]) -> float:
        """Return the sum of a PyTorch module's loss() over the batches.

        Each batch gets a training step whose gradients are not pushed. The step leaves its loss in LATEST_LOSS.
        """
        from trilith.model.models.pytorch.loss import LATEST_LOSS

        total = 0.0
        builder = LookupBuilder(self._layout.tables)
        for part in held:
            batch = replace(self._enriched_batch(client, part, builder), spans=part.records.spans)
            ready = Ready(replace(part, batch=batch), builder.build(batch))
            if self._item_sampling is not None:
                ready = self._item_sampling(ready)
            if not ready.prepared.batch.size:
                continue

            fids = {table: lookup.fids for table, lookup in ready.lookups.items()}
            pulled = client.begin_pull(fids, dense=self._dense).result()
            step = compute_checked_step(self._model, ready.inputs(pulled))
            total += np.inf if step.dropped else float(LATEST_LOSS.get())
        return total

    def predict_slates(
        self, client: RoutingClient, prepared: PreparedBatch, slates: I64, now_us: int
    ) -> dict[int, list[float]]:
        """Predict the batch's slates whose numbers are in `slates`, as a server would at the event time `now_us`.

        Returns a dict from each example's key (PreparedBatch.example_keys()) to its predictions, one per label.
        """
        # `counted` has the records that read state, including those that are not trained on. Its `groups` are their
        # slate numbers, and `rows` index it.
        counted = prepared.counted
        lookups = LookupBuilder(self._layout.tables)
        rows = np.flatnonzero(np.isin(counted.groups, slates))
        batch = replace(select_rows(counted.batch, rows), labels=None)
        slate_bounds = Examples.for_training(batch, counted.groups[rows]).slates

        examples = Examples(batch, lookups, slate_bounds, now_us=now_us)
        Enrichment(self._parts.enrichers).run(examples, client.pull)
        predictions = predict_batch(self._model, client, lookups, examples.to_batch(), self._dense)

        by_row = dict(zip(rows.tolist(), predictions.reshape(len(rows), -1).tolist(), strict=True))
        keys = prepared.example_keys()
        row_of_example = counted.training_rows.tolist()
        return {
            key: by_row[row]
            for key, row in zip(keys, row_of_example, strict=False)
            if row in by_row
        }

    def predict_end_of_first_batch(
        self, client: RoutingClient, prepared: PreparedBatch
    ) -> dict[int, list[float]]:
        """Predict the last fifth of a new model's first batch in advance, for the frozen check (worker.lookahead).

        A small file fits into one batch, and splitting that batch would change what the model learns. So the
        predictions come from temporary shards, which are trained on the first four fifths.
        """
        if not self._is_by_example or prepared.replayed or not len(prepared.counted.groups):
            return {}

        counted = prepared.counted
        scratch = RoutingClient([*map(Shard, self._parts.shards)])
        first = len(counted.groups) * 4 // 5
        slates = counted.groups[first:]  # the slate numbers of the last fifth
        now_us = int(counted.batch.event_ts_us[first])
        predict = partial(self.predict_slates, prepared=prepared, slates=slates, now_us=now_us)
        if predict(scratch) != predict(client):
            return {}  # the model has imported weights, so empty shards cannot stand in for it

        trainer = create_example_learner(
            self._model,
            self._layout,
            scratch,
            generation=0,
            stages=self.stages,
            specs=self._parts.shards,
        )
        learner = self._with_steps(lambda context: [EnrichmentStep(context)], trainer, scratch)
        later_places = counted.places[np.isin(counted.groups, slates)]
        earlier_part = drop_examples(prepared, later_places, Outcome.SKIPPED)
        learner.enqueue(next(self.prepare_batches([earlier_part], learner)))
        learner.train_next()
        return predict(scratch)

    def _with_steps(
        self,
        make_steps: MakeSteps,
        learner: ExchangingLearner,
        client: RoutingClient,
        pacing: Pacing = ALONE,
    ) -> StepRunner:
        holds_pushes = isinstance(learner, SynchronousLearner) and learner.holds_pushes
        in_flight: deque[Ready] = deque()
        queued: deque[Ready] = deque()
        context = StepContext(
            model=self._model,
            layout=self._layout,
            enrichers=self._parts.enrichers,
            drops_duplicates=self._settings.unique is not None,
            waiting=self._settings.waiting,
            top_k=self._settings.metrics.ndcg_at,
            stages=self.stages,
            client=client,
            needs_lookups=learner.needs_lookups,
            # Every computed push reaches a remote shard before the next batch's reads.
            in_flight=queued if client.is_remote else in_flight,
            sampler=self._sampler,
            id_rules=self._id_rules,
            evicts=any(shard.evicts for shard in self._parts.shards),
        )
        steps = make_steps(context)

        own_loss = Pipeline.from_model(self._model).own_loss
        if own_loss and "items" in own_loss.loss_arguments:
            # A retrieval loss has ItemSamplingStep as its last step, which _compute_own_loss() must run too.
            self._item_sampling = steps[-1]
        if self._id_rules.tables:
            steps = [*steps, self._id_rules.mark_occurrences]
        return StepRunner(
            steps,
            learner,
            in_flight,
            pacing,
            remote_client=client if client.is_remote else None,
            holds_pushes=holds_pushes,
            queued=queued,
        )

    def _choose_learner(
        self, client: RoutingClient, generation: int, pacing: Pacing
    ) -> ExchangingLearner:
        settings = self._settings
        stages = self.stages
        model = self._model
        if self._parts.make_learner is not None:
            return self._parts.make_learner(client, generation, stages)

        # `share` is this worker's fraction of the job's stream.
        is_alone = pacing.share == 1
        self._dense = "views" if is_alone else True

        # Gradients are stale if other pushes land between a pull and its push. Compensation lets shards correct them.
        compensation = None
        if settings.compensates and (settings.staleness > 0 or not is_alone):
            fields = max(1, self._layout.feature_count)
            # Batches below `batch_size` get less weight in dense updates, so 1 gives all batches their full weight.
            compensation = Compensation(fields, batch_size=1 if is_alone else settings.batch_size)
        Pipeline.from_model(model).set_stream_share(pacing.share)

        shards = len(client.shards)
        is_local = has_local_shard(client)
        self._is_by_example = trains_per_example(settings.grain, shards, is_local=is_local)
        if self._is_by_example:
            # Per-example learners do not pipeline, so their gradients are stale only if there are other workers.
            shared = None if is_alone else compensation
            return create_example_learner(
                model,
                self._layout,
                client,
                generation,
                stages,
                compensation=shared,
                specs=self._parts.shards,
            )

        # Workers that take turns already overlap each other's round trips, so pipelining would only add staleness.
        if settings.staleness == 0 or pacing.shares_partitions:
            return BatchLearner(model, client, generation, stages, compensation, self._dense)
        return PipelinedLearner(
            model,
            client,
            staleness=settings.staleness,
            generation=generation,
            stages=stages,
            compensation=compensation,
        )
