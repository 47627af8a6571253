"""The predictor, which scores a query with a model and a replica's weights.

A request takes one of two paths. predict() extracts a Batch from a Query, with one full example per candidate.
predict_from_features() takes the fast path's features, and usually scores them as Candidates, which store each field
of the context once. Both replace deleted IDs, let *enrichers* fill in stored statistics, histories and attributes,
read the weights, and run the model.

Terms:

- `wanted` holds the settings for choosing a slate. It is None if the caller needs only scores.
- A *field* is an ID feature, numbered by its index in `spec.layout.fields`. It is *shared* if all candidates have the
  same value.
- A model with several labels has a *head* for each, and its logits are float32[n, heads] instead of float32[n].
- A borrowed model keeps the results of its last forward pass in scratch memory, so they must be used or copied before
  the model returns to the pool.
"""

from __future__ import annotations

import math
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.bandit.features import HEADS
from trilith.model.batch import Batch, FidColumn, Inputs
from trilith.model.errors import ModelError
from trilith.model.explanation import explain
from trilith.model.features.candidates import Candidates, FieldIds
from trilith.model.features.enricher import Examples
from trilith.model.features.lookup import LookupBuilder
from trilith.model.labeling.heads import SingleHeadView
from trilith.model.loss import Loss, finite_predictions
from trilith.model.models.external import External
from trilith.model.pipeline import Pipeline
from trilith.model.stages.platt import log_odds
from trilith.ps.optimizers.kernels.floor import SLOPE
from trilith.ps.withdrawals import ServedWithdrawals
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.choice import choose_slate
from trilith.serving.exploration.policies import (
    BEST_FIRST,
    Explore,
    Optimistic,
    SlateRequest,
)
from trilith.serving.exploration.uncertainty import (
    Uncertainty,
    candidates_uncertainty,
    core_uncertainty_fn,
    estimate_uncertainty,
)
from trilith.serving.predict.candidate_rows import CandidateReader
from trilith.serving.predict.enriched_fields import find_enriched_fields
from trilith.serving.predict.failures import invalid_candidate_error, non_finite_error
from trilith.serving.predict.given_histories import add_query_histories, collapse_identical
from trilith.serving.predict.inputs import input_fields
from trilith.serving.predict.warm_up import (
    allow_undefined_outputs,
    large_batch_size,
    synthetic_query,
    touch_blas_memory,
    warm_up_pipeline,
    warm_up_sampling,
)
from trilith.serving.prediction import ExplainedPrediction, Prediction, ServedFeatures
from trilith.serving.replica.evidence import is_evidence_table

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.base.clock import Clock
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.serving.exploration.policies import Policy
    from trilith.serving.predict.cell_features import RequestFeatures
    from trilith.serving.predict.inputs import InputField
    from trilith.serving.predict.query import Query
    from trilith.serving.replica.deleted_rows import DeletedRows
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.weights import ModelWeights, WeightSource

    # The fields `order` and `shared` of Candidates: all field indices with the shared ones first, and how many are shared.
    FieldOrder = tuple[I64, int]


_NO_TIMES = np.empty(0, np.int64)


class Predictor:
    """Runs inference from columns to probabilities, using the same code as training. Thread-safe.

    Each call borrows its own Model object, which holds scratch memory. The most recently used one is reused,
    so the pool only grows to the peak concurrency.
    """

    def __init__(
        self,
        spec: FeatureSpec,
        make_model: Callable[[], Model],
        replica: Replica,
        clock: Clock,
        *,
        name: str | None = None,
        weights: WeightSource | None = None,
    ) -> None:
        """Create a predictor that reads from `weights` (default: the replica).

        name: The model's name in requests. The default is the replica's model name, which may be a hash.
        """
        self.name = name or replica.model
        self.replica = replica
        self.weights: WeightSource = weights or replica
        self.fields: Mapping[str, InputField] = input_fields(spec)
        self.spec = spec
        self.make_model = make_model
        self.has_model = make_model is not External
        self.withdrawals = ServedWithdrawals()

        self._clock = clock
        # The pool needs no lock, because list.pop() and list.append() are atomic.
        self._idle_pipelines: list[tuple[Pipeline, LookupBuilder]] = []
        self._candidates = CandidateReader(spec)
        # Enrichers read the key fields as they are, and the repeated fields once for each candidate. They write the
        # IDs of the filled fields.
        self._key_fields, self._repeated_fields, self._filled_fields = find_enriched_fields(spec)
        # The index of the field that identifies the item, if the job has one.
        self._item = None if spec.item is None else spec.layout.field_names.index(spec.item)
        self.depends_on_slate = spec.statistics is not None and spec.statistics.has_slate_statistics

        # Most models score Candidates, which hold the context once. The others need a Batch, which repeats it.
        # Candidates pad the rows of all tables to the widest. That rules out a bandit: the rows of its table HEADS
        # are too wide to pad to, and it would treat the other rows as rows of that table.
        self._needs_batch = not spec.tables or HEADS in spec.tables
        has_sequences = any(field.longest for field in spec.layout.fields)
        self._shares_histories = has_sequences and not self._needs_batch

    @cached_property
    def has_own_uncertainty(self) -> bool:
        """Whether the model estimates its own uncertainty, as a bandit does."""
        with self._borrow_pipeline() as (model, _):
            return core_uncertainty_fn(model) is not None

    @cached_property
    def linear_weights(self) -> int:
        """The number of linear weights that precede the embedding in a row."""
        with self._borrow_pipeline() as (model, _):
            return model.leading_zeros

    @cached_property
    def default_policy(self) -> Policy:
        """The policy for requests that name none."""
        has_uncertainty = self.has_own_uncertainty or any(
            map(is_evidence_table, self.replica.store_factories)
        )
        return Optimistic() if has_uncertainty else BEST_FIRST

    @property
    def deleted(self) -> DeletedRows | None:
        """The deleted IDs, if there are any. Replace them before reading any row for a request."""
        deleted = self.replica.deleted
        return deleted if deleted is not None and len(deleted.fids) else None

    def with_model(self, make_model: Callable[[], Model]) -> Predictor:
        """Return a predictor for another model that reads the same features and weights."""
        return Predictor(
            self.spec, make_model, self.replica, self._clock, name=self.name, weights=self.weights
        )

    def predict(self, query: Query, wanted: SlateRequest | None = None) -> Prediction:
        """Score each candidate of a query, and choose a slate if one is wanted.

        Raises NotReadyError before the replica is ready, FeatureValueError for an invalid feature value,
        BadRequestError if the policy needs uncertainty estimates that the model lacks, or ServingError if the
        model's output is not finite.
        """
        batch = self.build_batch(query)
        item = None if self._item is None else self.spec.fid_features[self._item]
        # A slate shows each item once. An item in the context does not distinguish the candidates.
        if wanted and item and item.columns[0] not in query.context.schema.names:
            wanted = wanted._replace(items=batch.columns[item.name].fids)

        # A request with histories or computed columns never takes the fast path. Share its fields here, so that the
        # model still encodes a sequence of the context only once.
        if self._shares_histories and (query.histories or self.spec.computed):
            prediction = self._predict_with_shared_fields(batch, wanted)
        else:
            prediction = self.predict_batch(batch, wanted)
        return self.with_served_features(prediction, batch)

    def _predict_with_shared_fields(self, batch: Batch, wanted: SlateRequest | None) -> Prediction:
        """Score a batch as candidates, which share each field that is the same in all examples."""
        layout = self.spec.layout
        size = batch.size
        columns = (collapse_identical(batch.columns[name], size) for name in layout.field_names)
        no_fields = FieldIds(layout, size, np.empty(0, np.int64), 0, FidColumn.empty(0))
        ids = no_fields.with_fields(dict(enumerate(columns)))

        with self._borrow_pipeline() as (model, lookups):
            candidates, weights = self._candidates.read(self.weights, ids, batch.dense, lookups)
            logits = model.forward_candidates(candidates)
            return self._build_prediction(model, logits, candidates, weights, wanted)

    def explore(self, query: Query, explore: Explore, request_id: str) -> Prediction:
        """Score candidates and choose a slate, seeded by the request ID. Raises like predict()."""
        return self.predict(query, SlateRequest(explore, request_id))

    def explain(self, query: Query, label: str = "") -> ExplainedPrediction:
        """Return each feature's contribution to the first candidate's logit. Other candidates form its slate.

        label: The label to explain in a multi-task model (default: the first). Raises like predict(), or
            BadRequestError for an unknown label, or for several candidates if the model has no slate
            features.
        """
        if query.size != 1 and not self.depends_on_slate:
            raise BadRequestError(f"Explain takes one candidate, but the request has {query.size}")
        first_candidate = select_rows(self.build_batch(query), np.zeros(1, np.int64))
        with self._borrow_pipeline() as (model, lookups):
            return self._explain_batch(first_candidate, model, lookups, label)

    def _explain_batch(
        self, batch: Batch, model: Pipeline, lookups: LookupBuilder, label: str
    ) -> ExplainedPrediction:
        inputs, weights = self.inputs(batch, lookups)
        layout = self.spec.layout
        try:
            head = SingleHeadView(model, model.loss, label)
            explanation = explain(head, inputs, layout, self.spec.neutral_inputs)
        except ModelError as error:
            raise BadRequestError(str(error)) from error
        if not np.isfinite(explanation.logit):
            raise non_finite_error(weights.version)

        # A read counts unknown IDs by table, so counting them by feature takes a read for each feature.
        reads_by_feature = {
            field.name: self.weights.read({field.table: np.unique(batch.columns[field.name].fids)})
            for field in layout.fields
        }
        logit = np.array([explanation.logit], dtype=np.float32)
        return ExplainedPrediction(
            probability=float(head.loss.predictions(logit)[0]),
            explanation=explanation,
            version=weights.version,
            staleness_s=weights.version.staleness_s(self._clock.now_us()),
            unknown_fids={
                name: sum(read.unknown.values()) for name, read in reads_by_feature.items()
            },
        )

    def build_batch(self, query: Query) -> Batch:
        """Extract and fill in the features of a query. Raises BadRequestError or FeatureValueError."""
        batch = self.enrich_batch(self.extract_batch(query))
        return add_query_histories(self.spec, batch, query, self.pull)

    def extract_batch(self, query: Query) -> Batch:
        """Extract the features of a query, without stored state. Raises like build_batch()."""
        event_ts_us = np.full(query.size, query.event_ts_us, dtype=np.int64)
        try:
            candidates, context = self.spec.with_computed_columns(query.candidates, query.context)
            extracted = self.spec.extract(
                candidates, event_ts_us, context, max_ids=query.max_ids, requested=True
            )
        except ModelError as error:
            raise BadRequestError(str(error)) from error

        if extracted.rejections and not query.synthetic:
            raise invalid_candidate_error(extracted, candidates, context or query.context)
        return Batch(extracted.size, extracted.columns, extracted.dense, event_ts_us)

    def enrich_batch(self, batch: Batch, slates: I64 | None = None) -> Batch:
        """Replace the batch's deleted IDs by unknown ones, and fill in its stored features. Raises NotReadyError.

        slates: The slate offsets, including the end of the last. If None, the batch is one slate.
        """
        if deleted := self.deleted:
            batch = deleted.replace_in_batch(batch, self.spec)
        if not self.spec.enrichers:
            return batch

        # Statistics are read as of the model's newest event. By the wall clock, all their windows would be empty after
        # a pause in the stream. An empty read fetches the model version without any rows.
        now_us = self.weights.read({}).version.newest_event_ts_us
        with self._borrow_pipeline() as (_, lookups):
            examples = Examples(batch, lookups, slates, now_us=now_us)
            self.spec.enrichment.run(examples, self.pull)
        return examples.to_batch()

    def pull(self, fids: Mapping[str, U64]) -> Mapping[str, F32]:
        """Return the rows of the given feature IDs, by table. Raises NotReadyError."""
        return self.weights.read(fids).rows

    def with_served_features(self, prediction: Prediction, batch: Batch) -> Prediction:
        """Attach the batch's stateful feature values to a prediction, for the impression log."""
        if not self.spec.is_stateful:
            return prediction
        return replace(prediction, known=ServedFeatures(self.spec, batch.columns, batch.dense))

    def predict_batch(
        self, batch: Batch, wanted: SlateRequest | None = None, *, fields: FieldOrder | None = None
    ) -> Prediction:
        """Score each example of a batch whose features are already extracted. See predict().

        fields: If the examples are candidates for one context, the result of order_fields().
        """
        with self._borrow_pipeline() as (model, lookups):
            logits, inputs, weights = self._forward(model, lookups, batch, fields)
            return self._build_prediction(model, logits, inputs, weights, wanted)

    def predict_with_uncertainty(
        self, batch: Batch, fields: FieldOrder | None = None, *, explores: bool = True
    ) -> tuple[Prediction, F32, Uncertainty | None]:
        """Return a batch's prediction with the first label's log odds, and their uncertainty if `explores`."""
        with self._borrow_pipeline() as (model, lookups):
            logits, inputs, weights = self._forward(model, lookups, batch, fields)
            prediction = self._build_prediction(model, logits, inputs, weights)
            if prediction.heads:
                logits = logits[:, 0].copy()
            else:
                logits = _log_odds(model.loss, logits, prediction.probabilities).copy()
            uncertainty = self._compute_uncertainty(model, inputs, weights) if explores else None
            return prediction, logits, uncertainty

    def order_fields(self, shared: Container[str]) -> FieldOrder | None:
        """Return the FieldOrder in which the features named in `shared` come first, for predict_batch().

        Return None if the batch must be scored as it is. To qualify, a model must read its weights from the replica,
        have one table and no lists, and implement forward_candidates().
        """
        fields = self.spec.layout.fields
        # A training process reads its weights from elsewhere. There, the kernels for candidates would only add to the
        # compile time.
        if self.weights is not self.replica:
            return None
        if len(self.spec.tables) != 1 or any(field.pooling for field in fields):
            return None
        with self._borrow_pipeline() as (model, _):
            if not hasattr(model.core, "forward_candidates"):
                return None

        varies = [field.name not in shared for field in fields]
        return np.argsort(varies, kind="stable"), varies.count(False)

    def _forward(
        self, model: Pipeline, lookups: LookupBuilder, batch: Batch, fields: FieldOrder | None
    ) -> tuple[F32, Inputs | Candidates, ModelWeights]:
        """Return a batch's logits, inputs and weights. With `fields`, score it as Candidates."""
        if fields is None:
            inputs, weights = self.inputs(batch, lookups)
            return model.forward(inputs), inputs, weights

        layout = self.spec.layout
        order, shared_count = fields
        columns = [batch.columns[layout.fields[index].name].fids for index in order.tolist()]
        columns[:shared_count] = [column[:1] for column in columns[:shared_count]]
        ids = FieldIds(layout, batch.size, order, shared_count, FidColumn(np.concatenate(columns)))
        candidates, weights = self._candidates.read(self.weights, ids, batch.dense, lookups)
        return model.forward_candidates(candidates), candidates, weights

    def predict_examples(self, batch: Batch, slates: I64 | None = None) -> Prediction:
        """Fill in a batch's count, history and attribute features, and then score each example."""
        return self.predict_batch(self.enrich_batch(batch, slates) if batch.size else batch)

    def logits(self, batch: Batch) -> F32:
        """Return an extracted batch's logits, float32[size] or [size, heads]. Raises NotReadyError."""
        with self._borrow_pipeline() as (model, lookups):
            return model.forward(self.inputs(batch, lookups)[0])

    def predict_from_features(
        self, features: RequestFeatures, wanted: SlateRequest | None = None
    ) -> Prediction:
        """Score the candidates of a request parsed by the fast path. See predict()."""
        needs_batch = self._needs_batch
        if deleted := self.deleted:
            replaced = deleted.replace_in_fields(features.ids, self.spec)
            # None means that numeric features read IDs too, which can be replaced only in a Batch.
            if replaced is None:
                needs_batch = True
            else:
                features = features._replace(ids=replaced)

        ids = features.ids
        if wanted and self._item is not None:
            items = ids.of_field(self._item)
            # A single ID is shared by all candidates, so it does not distinguish them.
            if len(items) > 1:
                wanted = wanted._replace(items=items)
        if needs_batch:
            batch = self.enrich_batch(features.to_batch())
            return self.with_served_features(self.predict_batch(batch, wanted), batch)

        # This is _borrow_pipeline() without the cost of a context manager.
        borrowed = self._acquire_pipeline()
        try:
            model, lookups = borrowed
            served = None
            # The enrichers run once. If they fill in IDs, they must run before the embeddings are read. If they only
            # fill in numbers, they run afterwards and reuse the model version of that read. `candidates` sees those
            # numbers, because they are written to `features.numbers` in place.
            if self._filled_fields:
                ids, served = self._enrich_features(features, lookups, self.weights.read({}))
            candidates, weights = self._candidates.read(
                self.weights, ids, features.numbers, lookups
            )
            if self.spec.enrichers and served is None:
                _, served = self._enrich_features(features, lookups, weights)
            logits = model.forward_candidates(candidates)
            return self._build_prediction(model, logits, candidates, weights, wanted, served)
        finally:
            self._idle_pipelines.append(borrowed)

    def _enrich_features(
        self, features: RequestFeatures, lookups: LookupBuilder, weights: ModelWeights
    ) -> tuple[FieldIds, ServedFeatures]:
        """Fill in the stateful numbers in place, and return the completed IDs and the values to log."""
        ids = features.ids
        times = _NO_TIMES
        keys = ids.columns(self._key_fields)
        if self._repeated_fields:
            keys |= ids.columns(self._repeated_fields, repeat=True)
            times = np.full(ids.size, features.event_ts_us, np.int64)

        batch = Batch(ids.size, keys, features.numbers, times)
        now_us = weights.version.newest_event_ts_us
        examples = Examples(batch, lookups, now_us=now_us, is_scratch=True)
        self.spec.enrichment.run(examples, self.pull)

        served = {}
        filled = {}
        for index, name in self._filled_fields.items():
            column = served[name] = examples.columns[name]
            filled[index] = collapse_identical(column, ids.size)
        if filled:
            ids = ids.without([*filled]).with_fields(filled)
        return ids, ServedFeatures(self.spec, served, features.numbers)

    def _build_prediction(
        self,
        model: Pipeline,
        logits: F32,
        inputs: Inputs | Candidates,
        weights: ModelWeights,
        wanted: SlateRequest | None = None,
        known: ServedFeatures | None = None,
    ) -> Prediction:
        """Convert the logits (float32[n] or [n, heads]) of the model's last forward pass to a Prediction.

        A slate is chosen by the log odds if the model has one binary label. Otherwise it is chosen by the job's value
        formula over several labels, or else by the first label's prediction.

        known: The values of the stateful features, for the impression log.
        """
        loss = model.loss
        predictions = finite_predictions(loss, logits)
        if predictions is None:
            raise non_finite_error(weights.version)
        first_label = predictions[:, 0].copy() if loss.heads else predictions
        values = self.spec.value.expected(predictions) if self.spec.value and loss.heads else None

        slate = None
        uncertainty = None
        if wanted is not None:
            uncertainty = self._compute_uncertainty(model, inputs, weights)
            deviations = None if uncertainty is None else uncertainty.own
            is_binary = not (loss.heads or loss.of_numbers)
            if is_binary:
                scores = _log_odds(loss, logits, first_label)
            else:
                scores = first_label if values is None else values
            slate = choose_slate(wanted, scores, deviations, are_logits=is_binary)

        return Prediction(
            probabilities=first_label,
            loss=loss.name,
            heads=dict(zip(loss.heads, predictions.T, strict=False)) if loss.heads else {},
            version=weights.version,
            staleness_s=weights.version.staleness_s(self._clock.now_us()),
            unknown_fids=weights.unknown,
            model=self.name,
            slate=slate,
            deviations=None if uncertainty is None else uncertainty.deviations.astype(np.float32),
            known=known,
            values=values,
        )

    def _compute_uncertainty(
        self, model: Pipeline, inputs: Inputs | Candidates, weights: ModelWeights
    ) -> Uncertainty | None:
        """Return the model's own estimate, or else one from the evidence for each ID, if the replica keeps it."""
        if (estimate := core_uncertainty_fn(model)) is not None:
            # The copies outlive the model's scratch memory.
            of_model = Uncertainty(*map(np.array, estimate()))
            if not math.isfinite(of_model.own.sum()):
                raise non_finite_error(weights.version)
            return of_model

        if isinstance(inputs, Candidates):
            uncertainty = candidates_uncertainty(inputs, self.replica.store_factories, self.weights)
        else:
            uncertainty = estimate_uncertainty(
                self.spec.layout, inputs, self.replica.store_factories, self.weights
            )

        # The floor scales the logits by a slope, toward the base rate. Scaling the deviations by the same slope makes
        # policies choose as they would without the floor.
        if uncertainty is not None and model.floors:
            uncertainty.own[:] *= weights.dense[model.floors[0].variable][SLOPE]
        return uncertainty

    def inputs(self, batch: Batch, lookups: LookupBuilder) -> tuple[Inputs, ModelWeights]:
        """Read the weights for a batch and return the model's inputs. Raises NotReadyError."""
        by_table = lookups.build(batch)
        weights = self.weights.read({table: lookup.fids for table, lookup in by_table.items()})
        return Inputs(batch, by_table, weights.rows, weights.dense), weights

    @contextmanager
    def without_layers(self) -> Iterator[Predictor]:
        """Lend a predictor that runs the kernels of large warm-up requests, but not the model's layers."""
        with self._borrow_pipeline() as (model, _), allow_undefined_outputs(self.weights):
            yield self.with_model(model.without_layers)

    def warm_up_model(self) -> None:
        """Warm up prediction, explanation and exploration, so that no request waits for compilation.

        The replica must be ready. Raises NotReadyError, or ServingError if the weights are damaged.
        """
        if not self.has_model:
            return

        touch_blas_memory()
        with self._borrow_pipeline() as (model, _):
            warm_up_pipeline(model)

        for value in ("1", 1):  # strings and integers use different kernels
            query = synthetic_query(self.spec, self.fields, value, self._clock.now_us())
            batch = self.build_batch(query)
        with allow_undefined_outputs(self.weights):
            self.explore(query, Explore(self.default_policy), "")
        with self.without_layers() as cheap:  # an explanation scores thousands of such copies
            copies = select_rows(batch, np.zeros(large_batch_size(self.spec), np.int64))
            cheap.predict_batch(copies)

        # With selection rules, Recommend gets deviations from counts, even if the model has none.
        has_deviations = self.default_policy.needs_deviations or self.spec.selection is not None
        warm_up_sampling(has_deviations=has_deviations)

    @contextmanager
    def _borrow_pipeline(self) -> Iterator[tuple[Pipeline, LookupBuilder]]:
        """Borrow a model and a lookup builder for exclusive use."""
        borrowed = self._acquire_pipeline()
        try:
            yield borrowed
        finally:
            self._idle_pipelines.append(borrowed)

    def _acquire_pipeline(self) -> tuple[Pipeline, LookupBuilder]:
        try:
            return self._idle_pipelines.pop()
        except IndexError:
            return Pipeline.from_model(self.make_model()), LookupBuilder(self.spec.tables)


def _log_odds(loss: Loss, logits: F32, probabilities: F32) -> F32:
    """Return the logits, which do not saturate, unless the loss corrects them at prediction time."""
    has_correction = type(loss).predictions is not Loss.predictions
    return log_odds(probabilities) if has_correction else logits
