"""One training step, which turns a batch and its pulled parameters into a push."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import NonFiniteGradientError
from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.errors import WorkerError
from trilith.model.batch import Inputs
from trilith.model.fids import IDENTITY_BITS
from trilith.model.labeling.outliers import neutralize_outliers
from trilith.model.labeling.sample_weights import scale_sample_weights
from trilith.model.pipeline import Pipeline
from trilith.ps.gradients import check_push
from trilith.ps.kernels.pull import ZERO_ROW
from trilith.ps.messages import STEP_SCALES, Origin, Push, RowGradients, StateUpdate
from trilith.ps.shard.delay import row_dot_products
from trilith.ps.state.names import encode_names

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U8
    from trilith.model.batch import Batch, Lookup
    from trilith.model.features.lookup import LookupBuilder
    from trilith.model.loss import Loss
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import DensePull, PulledWeights
    from trilith.ps.stream import Spans
    from trilith.worker.metrics.retrieval import RetrievalSample
    from trilith.worker.stream.preparation import PreparedBatch


class BatchState(NamedTuple):
    """The state table updates, such as statistics and histories, that are pushed with a batch's gradients.

    event_ts_us: The time of the newest counted event, which may be later than the trained examples.
    survives_drop: Whether the updates are pushed even if the gradients are dropped, because the counted
        events still happened.
    """

    updates: Mapping[str, StateUpdate] = MappingProxyType({})
    event_ts_us: int = 0
    survives_drop: bool = False


NO_STATE = BatchState()


class PredictedBatch(NamedTuple):
    """A labeled batch, with the predictions from before training and each example's slate number."""

    batch: Batch
    predictions: F32
    slates: I64


@dataclass(frozen=True, slots=True)
class BatchResult:
    """The result of training on a batch.

    probabilities: The predictions before training, float32[size]. None if already applied, or dropped.
    dropped: Why the whole batch was dropped, if it was.
    spoilers: The rows excluded because they made the batch's gradients unusable, int64[k].
    gradients: The gradients of dense variables by name, if known.
    retrieval: What the model would have recommended for some of the examples, if the job recommends.
    metrics_unit: The metrics divide the example weights by this number, which brings them to a common scale.
    unshrunk: The predictions before model.stages.floor shrank them toward the base rate, or None if it did not.
    labels: A feed's clicks, which it predicts instead of Batch.labels. They are NaN except for impressions.
    scorer_batch: The examples that a feed's scorer trained on, if any.
    """

    probabilities: F32 | None
    dropped: str | None = None
    spoilers: I64 | None = None
    gradients: Mapping[str, F32] | None = None
    retrieval: RetrievalSample | None = None
    metrics_unit: float = 1.0
    unshrunk: F32 | None = None
    labels: F32 | None = None
    scorer_batch: PredictedBatch | None = None

    def truncate(self, count: int) -> BatchResult:
        """Return the result for the first `count` examples of the batch."""
        return self.select(np.arange(count))

    def select(self, rows: I64) -> BatchResult:
        """Return the result for these examples of the batch, which are in ascending order."""
        spoilers = self.spoilers
        return replace(
            self,
            probabilities=None if self.probabilities is None else self.probabilities[rows],
            spoilers=None if spoilers is None else np.flatnonzero(np.isin(rows, spoilers)),
            retrieval=None if self.retrieval is None else self.retrieval.subset(rows),
            unshrunk=None if self.unshrunk is None else self.unshrunk[rows],
            labels=None if self.labels is None else self.labels[rows],
        )


@dataclass(frozen=True, slots=True)
class TrainingStep:
    """One batch's predictions and the updates to push to the shards. Most fields match ps.messages.Push.

    dropped: Why the batch is not trained on, in which case only its stream offsets are pushed.
    spoilers: The indices of the examples excluded because they made the gradients unusable.
    """

    spans: Spans
    event_ts_us: int
    probabilities: F32
    rows: Mapping[str, RowGradients] = field(default_factory=dict)
    dense: Mapping[str, F32] = field(default_factory=dict)
    dropped: str | None = None
    spoilers: I64 | None = None
    origin: Origin | None = None
    names: Mapping[str, StateUpdate] = field(default_factory=dict)
    metrics_unit: float = 1.0
    unshrunk: F32 | None = None
    scorer_batch: PredictedBatch | None = None

    def without_gradients(self, reason: str) -> TrainingStep:
        """Return a copy without gradients, which only advances the shards' stream offsets past the batch."""
        return replace(self, rows={}, dense={}, names={}, dropped=reason, spoilers=None)

    def to_push(self, generation: int, prepared: PreparedBatch, state: BatchState) -> Push:
        """Build the message that sends this step's updates to the shards. `generation` is the fencing token."""
        if self.dropped is not None and not state.survives_drop:
            state = NO_STATE

        examples = prepared.batch.size - prepared.replayed if self.dropped is None else 0
        if self.spoilers is not None:  # an excluded example's whole record is quarantined
            places = prepared.records.places
            # Replayed examples come last and have no records, so the comparison leaves them out.
            spoiled_places = places[self.spoilers[self.spoilers < examples]]
            examples -= int(np.isin(places, spoiled_places).sum())

        event_ts_us = max(self.event_ts_us, state.event_ts_us)
        updates = {**self.names, **state.updates}
        return Push(
            self.spans,
            event_ts_us,
            generation,
            self.rows,
            self.dense,
            self.origin,
            updates,
            examples,
            covered_us=prepared.covered_us,
        )

    def check(self) -> None:
        """Raise NonFiniteGradientError if a shard would reject these gradients."""
        check_push(self.rows, self.dense)

    def to_result(self, *, applied: bool) -> BatchResult:
        """Return the batch's result. If the push was a duplicate (`applied` is False), `dropped` is left unset."""
        if self.dropped is not None:
            return BatchResult(probabilities=None, dropped=self.dropped if applied else None)
        # A duplicate push reports no predictions, so that they are not scored twice. An empty batch has none anyway.
        if not applied and self.probabilities.size:
            return BatchResult(probabilities=None)
        return BatchResult(
            self.probabilities,
            spoilers=self.spoilers,
            gradients=self.dense,
            metrics_unit=self.metrics_unit,
            unshrunk=self.unshrunk,
            scorer_batch=self.scorer_batch,
        )


@dataclass(frozen=True, slots=True)
class Compensation:
    """Adds to each push the data that shards need to correct stale gradients (delay compensation, docs/design/parallel-training.md#delay).

    fields: The number of embeddings per example.
    batch_size: The full batch size. Smaller batches get proportionally less weight in dense updates.
    """

    fields: int
    batch_size: int = 1

    def gradient_origin(self, prepared: PreparedBatch, pulled: PulledWeights) -> Origin:
        # Count records rather than examples, so that negative downsampling does not lower the batch's weight.
        size = max(prepared.batch.size, prepared.records.end - prepared.records.begin)
        return Origin(pulled.versions, min(size / self.batch_size, 1.0), self.fields)

    def apply_to(
        self, step: TrainingStep, prepared: PreparedBatch, pulled: PulledWeights
    ) -> TrainingStep:
        """Return the step with the pulled weight versions and gradient projections for delay compensation."""
        rows = {
            table: add_gradient_projections(gradients, pulled.rows[table])
            for table, gradients in step.rows.items()
        }
        return replace(step, rows=rows, origin=self.gradient_origin(prepared, pulled))


def add_gradient_projections(gradients: RowGradients, rows: F32) -> RowGradients:
    """Return the gradients together with their projections on the pulled embeddings, for delay compensation."""
    projections = row_dot_products(gradients.grads, rows)
    return RowGradients(
        gradients.fids,
        gradients.grads,
        gradients.counts,
        projections,
        gradients.occurrences,
        gradients.row_kinds,
    )


def own_row_gradients(
    lookup: Lookup, grads: F32, row_kinds: U8 | None, leading_zeros: int
) -> RowGradients:
    """Return a table's gradients without those of stand-ins (docs/design/tables.md#stand-ins). Modifies `grads`.

    An ID that is not admitted reads as zeros. Only the first `leading_zeros` weights of its row start at that value, so
    only they keep their gradient. The others may be huge or NaN, if the model normalizes the zeros.
    """
    if row_kinds is not None and row_kinds.max(initial=0) == ZERO_ROW:
        grads[row_kinds == ZERO_ROW, leading_zeros:] = 0
    return RowGradients(lookup.fids, grads, lookup.counts, None, lookup.occurrences, row_kinds)


def empty_step(batch: Batch) -> TrainingStep:
    """Return a training step without gradients, which only advances the shards' stream offsets."""
    # The empty predictions have one column per label, if there are several labels.
    shape = (0,) if batch.labels is None else (0, *batch.labels.shape[1:])
    return TrainingStep(
        spans=require_offset_ranges(batch),
        event_ts_us=int(batch.event_ts_us.max(initial=0)),
        probabilities=np.empty(shape, np.float32),
    )


def compute_step(model: Model, inputs: Inputs) -> TrainingStep:
    """Predict a non-empty batch and compute its gradients.

    The model runs forward and backward, and retains no part of the batch. Raises WorkerError if the batch
    does not come from a stream. If the model's output is not finite, the result is that of step_without_outliers().
    """
    step = _step_excluding_rows(Pipeline.from_model(model), inputs)
    return step or step_without_outliers(model, inputs, "the model's output is not finite")


def compute_checked_step(model: Model, inputs: Inputs) -> TrainingStep:
    """Compute a step whose gradients every shard accepts, leaving out examples that cause invalid gradients."""
    step = compute_step(model, inputs)
    try:
        step.check()
    except NonFiniteGradientError as error:
        return step_without_outliers(model, inputs, non_finite_reason(error))
    return step


def step_without_outliers(model: Model, inputs: Inputs, reason: str) -> TrainingStep:
    """Compute a step without the examples that make the gradients unusable, such as those with huge numbers.

    A binary search finds how many examples to exclude, starting with those that have the largest dense inputs. It
    runs the model forward and backward about log2(size) times. If a shard would still reject the gradients with half
    of the examples excluded, the whole batch is dropped with `reason`.
    """
    batch = inputs.batch
    largest = np.nan_to_num(np.abs(batch.dense), nan=np.inf).max(axis=1, initial=0.0)
    order = np.argsort(-largest, kind="stable")

    # Leaving out the first `too_few` examples of `order` fails, and leaving out the first `enough` succeeds.
    too_few = 0
    enough = batch.size // 2
    if not enough or _try_step_without_rows(model, inputs, order[:enough]) is None:
        return empty_step(batch).without_gradients(reason)
    while enough - too_few > 1:
        middle = (too_few + enough) // 2
        if _try_step_without_rows(model, inputs, order[:middle]) is None:
            too_few = middle
        else:
            enough = middle

    step = _try_step_without_rows(model, inputs, order[:enough])
    assert step is not None  # noqa: S101  # the search has already computed this step
    return step


def _try_step_without_rows(model: Model, inputs: Inputs, left_out: I64) -> TrainingStep | None:
    """Compute a step without some rows. Return None if its gradients are still unusable."""
    # A weight of 0 is not enough, because 0 times an infinite value is NaN. So clear the rows' dense inputs too.
    numbers = inputs.batch.dense.copy()
    numbers[left_out] = 0.0
    inputs = replace(inputs, batch=replace(inputs.batch, dense=numbers))
    step = _step_excluding_rows(Pipeline.from_model(model), inputs, left_out)
    try:
        if step is not None:
            step.check()
    except NonFiniteGradientError:
        return None
    return step


def _step_excluding_rows(
    model: Pipeline, inputs: Inputs, left_out: I64 | None = None
) -> TrainingStep | None:
    """Compute a step that trains on all rows except `left_out`. Return None if a logit is not finite."""
    loss = model.loss
    slates = inputs.slates
    row_kinds = inputs.row_kinds or {}
    # `extremes` and `histogram` are updates of dense variables, which track the labels and the weights.
    batch, extremes = neutralize_outliers(inputs.batch, loss, inputs.dense)
    batch, histogram, metrics_unit = scale_sample_weights(batch, loss, inputs.dense)
    inputs = Inputs(batch, inputs.lookups, inputs.rows, inputs.dense, items=inputs.items)

    logits = model.uncorrected_logits(inputs)
    if not np.isfinite(logits).all():
        return None
    predictions = loss.predictions(logits)

    # The excluded rows get the weight 0 in `inputs`, which the stages and a model's own loss read, and no error.
    if left_out is not None:
        weights = np.ones(batch.size, np.float32) if batch.weights is None else batch.weights.copy()
        weights[left_out] = 0.0
        inputs = replace(inputs, batch=replace(batch, weights=weights))
    if model.own_loss is None:
        errors = logit_gradients(batch, loss, logits, predictions)
    else:
        labels = require_labels(batch)
        loss_weights = _apply_example_weights(loss.label_weights(predictions, labels), inputs.batch)
        errors = model.own_loss.loss_gradients(logits, labels, loss_weights, slates)
    if left_out is not None:
        errors[left_out] = 0.0
    gradients = model.backward(errors)

    # Apply the corrections, and then the floor. If a call returns the very array that it was given, it changed nothing,
    # and the predictions need not be computed again.
    corrected, updates = model.apply_stages(logits, inputs)
    final, floor_updates = model.apply_stages(corrected, inputs, floors=True)
    if scaler := model.spec.options.get(STEP_SCALES):
        updates |= scaler.updates(model, inputs, gradients)
    return replace(
        empty_step(batch),
        probabilities=predictions if final is logits else loss.predictions(final),
        unshrunk=None if final is corrected else loss.predictions(corrected),
        rows={
            table: own_row_gradients(
                lookup, gradients.rows[table], row_kinds.get(table), model.leading_zeros
            )
            for table, lookup in inputs.lookups.items()
        },
        names=id_string_updates(batch),
        dense={**gradients.dense, **updates, **floor_updates, **histogram, **extremes},
        spoilers=left_out,
        metrics_unit=metrics_unit,
    )


def predict_batch(
    model: Model,
    client: RoutingClient,
    builder: LookupBuilder,
    batch: Batch,
    dense: DensePull = True,
) -> F32:
    """Return the predictions that the shards' current weights would serve for a non-empty batch."""
    lookups = builder.build(batch)
    fids = {table: lookup.fids for table, lookup in lookups.items()}
    pulled = client.begin_pull(fids, dense=dense).result()
    inputs = Inputs(replace(batch, labels=None), lookups, pulled.rows, pulled.dense)
    return Pipeline.from_model(model).loss.predictions(model.forward(inputs))


def id_string_updates(batch: Batch) -> dict[str, StateUpdate]:
    """Return the state updates that store the original strings of the batch's IDs, with their latest times."""
    if batch.names is None or not len(batch.names.fids):
        return {}

    named = np.sort(batch.names.fids)
    named_slots = {*(named >> np.uint64(IDENTITY_BITS)).tolist()}
    times_s = (np.maximum(batch.event_ts_us, 0) // 1_000_000).astype(np.uint32)

    # Find the time of each named ID's latest example. It stays 0 for an ID that occurs only in lists.
    latest_s = np.zeros(len(named), np.uint32)
    for column in batch.columns.values():
        has_one_id_per_example = column.offsets is None and batch.size
        # All IDs of a column have the same slot, so the first one shows whether the column has names.
        if has_one_id_per_example and (int(column.fids[0]) >> IDENTITY_BITS) in named_slots:
            # Searching all but the last ID keeps every result a valid index.
            indexes = np.searchsorted(named[:-1], column.fids)
            is_named = named[indexes] == column.fids
            np.maximum.at(latest_s, indexes, times_s * is_named)

    # The time is the last word of a name's row.
    words = latest_s.view(np.float32)[:, None]
    return {
        table: StateUpdate(fids, np.hstack([rows, words[np.searchsorted(named, fids)]]))
        for table, (fids, rows) in encode_names(*batch.names).items()
    }


def non_finite_reason(error: NonFiniteGradientError) -> str:
    """Return the reason to report for records that are skipped because of a NaN or infinite gradient."""
    return Reason(f"gradient for {error.where} is not finite", ReasonCode.GRADIENT)


def require_offset_ranges(batch: Batch) -> Spans:
    """Return the ranges of stream offsets that the batch covers. Raises WorkerError if it has none."""
    if not batch.spans:
        raise WorkerError(
            "a training batch needs spans (ranges of stream offsets); assemble the batch from a stream"
        )
    return batch.spans


def logit_gradients(batch: Batch, loss: Loss, logits: F32, predictions: F32) -> F32:
    """Return a new array of each example's weighted loss derivative with respect to its logit.

    Raises WorkerError if the batch has no labels.
    """
    errors = loss.logit_gradients(logits, predictions, require_labels(batch))
    return _apply_example_weights(errors, batch)


def _apply_example_weights(values: F32, batch: Batch) -> F32:
    """Multiply each example's values by its weight, in place."""
    if batch.weights is not None:
        each_label = values.T  # a view with the examples on the last axis, for any number of labels
        each_label *= batch.weights
    return values


def require_labels(batch: Batch) -> F32:
    """Return the batch's labels. Raises WorkerError if it has none."""
    if batch.labels is None:
        raise WorkerError("a training batch needs labels; assemble the batch from a stream")
    return batch.labels
