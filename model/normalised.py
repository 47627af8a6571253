"""Running stream statistics that a model uses besides its weights: the base rate and numeric quantiles.

Both are dense variables updated by the same pushes as the weights, so checkpoints and replicas include them.
A numeric input is quantile-normalized to a normal score. For normal data, this equals the usual z-score, and
for log-normal data, the z-score of the logarithm. Scores are always bounded, so units, outliers, IDs and
timestamps do no harm. A regression needs linear inputs, so it gets bounded z-scores (ADR 0109).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import Gradients
from trilith.model.candidates import forward_candidates
from trilith.model.kernels.scores import normal_scores, normal_scores_of_few
from trilith.model.loss import LOGISTIC, Loss
from trilith.model.model import DenseShape, LayeredModel
from trilith.model.scratch import SavedForward
from trilith.ps.optimizers.quantiles import (
    ROW_WIDTH,
    SCORES,
    QuantileSketch,
    samples_of,
    with_own_quantiles,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Layered, Model

QUANTILES = "quantiles"
# A score large enough that subtracting an offset loses no precision.
_FAR = 2.0**40
# Z-scores reach this many times as far as normal scores, which is 12 standard deviations.
_REACH = np.float32(5)
# The share of the values that each quantile stands for.
_MASSES = np.exp(-0.5 * SCORES.astype(np.float64) ** 2) * np.gradient(SCORES)
_MASSES /= _MASSES.sum()


class Normaliser:
    """Converts the dense inputs in layout.normalised to normal scores, and tracks their quantiles.

    Not thread-safe.
    """

    def __init__(self, layout: FeatureLayout) -> None:
        self.names = layout.normalised
        self._width = layout.dense_width
        self._columns = np.array([layout.numbers.index(name) for name in self.names], np.int64)
        self._level: F32 = np.empty(len(SCORES), np.float32)
        self._linear = layout.standardised
        self._last: tuple[bytes, F32, F32] | None = None

    def _knots(self, known: F32) -> tuple[F32, F32 | None]:
        """Return the values that map to SCORES, and a factor for each input's score if any is linear."""
        if not self._linear:
            return known, None
        if self._last is None or self._last[0] != known.tobytes():
            quantiles, rows = known[:, 1:], np.isin(["", *self.names], self._linear)
            mean = quantiles @ _MASSES[:, None]
            deviation = np.sqrt((quantiles - mean) ** 2 @ _MASSES[:, None])
            # If one gap spans nearly all of the range, the column is a flag or has a sentinel such as 999999.
            rows &= np.diff(quantiles).max(axis=1) < 0.95 * np.ptp(quantiles, axis=1)
            knots, factors = known.copy(), np.ones(self._width, np.float32)
            knots[rows, 1:] = (mean + deviation * _REACH * SCORES)[rows]
            factors[self._columns[rows[1:]]] = _REACH
            self._last = known.tobytes(), knots, factors
        return self._last[1:]

    def dense_shapes(self) -> dict[str, DenseShape]:
        """Return the shape of the `quantiles` variable: a count and the quantiles of each normalized feature.

        The first row is unused, so that the variable persists when features are added or removed.
        """
        parts = ((("", 1), *((name, 1) for name in self.names)), None)
        shape = (1 + len(self.names), ROW_WIDTH)
        return {QUANTILES: DenseShape(shape, parts=parts, optimizer=QuantileSketch())}

    def gradient(self, dense: F32) -> dict[str, F32]:
        """Return a sample of a batch's numeric inputs (float32[n, k]), as an update to the running quantiles."""
        if not self.names or not len(dense):
            return {}
        return {QUANTILES: samples_of(dense, self._columns)}

    def scores(self, dense: F32, known: F32 | None, own: Mapping[str, F32]) -> F32:
        """Return the numeric inputs (float32[n, k]) as normal scores or z-scores.

        known: The running quantiles from the shard.
        own: This batch's gradient(), for columns without running quantiles. A column with neither becomes 0.
        """
        if not self.names or known is None:
            return dense
        if own:
            known = with_own_quantiles(known, own[QUANTILES])
        knots, factors = self._knots(np.ascontiguousarray(known))
        out = np.empty_like(dense)
        write = normal_scores_of_few if dense.size <= BRIEF else normal_scores
        write(np.ascontiguousarray(dense), self._columns, knots[1:], SCORES, self._level, out)
        return out if factors is None else out * factors

    def graph(self, numbers: Value, known: F32) -> Value:
        """Add quantile normalization (see scores()) to an ONNX graph, as a sum of clipped linear segments."""
        if not self.names:
            return numbers
        quantiles = np.zeros((self._width, len(SCORES)), np.float32)
        quantiles[self._columns] = np.maximum.accumulate(self._knots(known)[0][1:, 1:], axis=1)
        levels = self.scores(quantiles.T.copy(), known, {}).T
        least, most = self.scores(
            np.outer([-np.inf, np.inf], np.ones(self._width)).astype(np.float32), known, {}
        )
        gaps = np.diff(quantiles)
        shares = (numbers.expanded(2) - quantiles[:, :-1]).then("Div", np.where(gaps > 0, gaps, 1))
        found = (shares.then("Clip", 0.0, 1.0) * np.diff(levels)).sum(2) + levels[:, 0]
        found = numbers.then("Less", quantiles[:, 0]).then("Where", least, found)
        found = numbers.then("Greater", quantiles[:, -1]).then("Where", most, found)
        found = numbers.then("IsNaN").then("Where", 0.0, found)
        is_scored = np.isin(np.arange(self._width), self._columns)
        return numbers.graph.node("Where", is_scored, found, numbers)


class Normalised:
    """A model wrapper that normalizes numeric inputs and offsets logits by the observed mean label.

    initial_bias: Fixed log odds to use instead of the observed mean.
    shift: The logit correction for negative sampling. It is only applied to batches without labels.
    initial_logit: The offset that learners must add if they bypass forward().
    """

    def __init__(
        self,
        model: Model,
        layout: FeatureLayout,
        initial_bias: float | None,
        loss: Loss = LOGISTIC,
        shift: float = 0.0,
    ) -> None:
        self.loss = loss
        self._shift = np.float32(shift)
        self.inner = model
        self._normaliser = Normaliser(layout)
        self._initial_bias = initial_bias
        self.initial_logit = initial_bias or 0.0
        self._quantiles: Mapping[str, F32] = {}
        self._pending: SavedForward[F32] = SavedForward()

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes of the wrapped model, the quantiles and any label statistics."""
        shapes = {**self.inner.dense_shapes(), **self._normaliser.dense_shapes()}
        if self._initial_bias is None:
            shapes[self.loss.variable] = self.loss.known_shape()
        return shapes

    def forward(self, inputs: Inputs) -> F32:
        logits = self._batch_logits(self.inner.forward(self._scored(inputs)), inputs)
        self._pending.put(inputs, logits)
        if inputs.batch.labels is None:
            logits += self._shift
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        known = candidates.dense.get(QUANTILES)
        numbers = self._normaliser.scores(candidates.numbers, known, {})
        found = forward_candidates(self.inner, candidates.with_numbers(numbers))
        logits = self._logits(found, candidates.dense)
        if self._shift:
            logits += self._shift
        return logits

    def graph(self, given: GraphInputs) -> Value:
        numbers = self._normaliser.graph(given.numbers, given.dense[QUANTILES])
        scores = given._replace(numbers=numbers).through(self.inner)
        # Logits are a linear function of scores, so two points determine it.
        points = np.outer([0, _FAR], np.ones(max(len(self.loss.heads), 1))).astype(np.float32)
        offsets, far = self._logits(points, given.dense)
        return scores.scaled((far - offsets) / _FAR, offsets + self._shift)

    def _scored(self, inputs: Inputs) -> Inputs:
        batch = inputs.batch
        learning = batch.labels is not None
        self._quantiles = self._normaliser.gradient(batch.dense) if learning else {}
        dense = self._normaliser.scores(batch.dense, inputs.dense.get(QUANTILES), self._quantiles)
        if dense is batch.dense:
            return inputs
        return replace(inputs, batch=replace(batch, dense=dense))

    def _batch_logits(self, found: F32, inputs: Inputs) -> F32:
        """Convert a batch's scores to logits in place, even if heavy examples precede any base rate."""
        logits, sampling = self._logits(found, inputs.dense), inputs.batch.sampling
        is_weighted = sampling is not None and sampling.correction == "weight"
        if inputs.batch.weights is not None and type(self.loss) is Loss:
            is_weighted |= inputs.batch.weights.max(initial=0) > 2
        if is_weighted and self._initial_bias is None and inputs.dense[self.loss.variable][0] <= 0:
            logits += _earlier_log_odds(inputs.batch)
        return logits

    def _logits(self, found: F32, dense: Mapping[str, F32]) -> F32:
        """Convert the wrapped model's scores to logits in place."""
        if self._initial_bias is None:
            return self.loss.logits(found, dense[self.loss.variable])
        found += np.float32(self._initial_bias)
        return found

    def _within(self, dlogits: F32, inputs: Inputs) -> F32:
        """Convert logit gradients to gradients with respect to the wrapped model's scores."""
        if self._initial_bias is None:
            return self.loss.by_score(dlogits, inputs.dense[self.loss.variable])
        return dlogits

    def backward(self, dlogits: F32) -> Gradients:
        """Return the last forward pass's gradients, plus the updates to the quantiles and label statistics."""
        inputs, logits = self._pending.take()
        found = self.inner.backward(self._within(dlogits, inputs))
        dense = {**found.dense, **self._quantiles}
        batch = inputs.batch
        if self._initial_bias is None and batch.labels is not None and len(batch.labels):
            known = inputs.dense[self.loss.variable]
            dense[self.loss.variable] = self.loss.observed(
                batch.labels, batch.weights, logits, known
            )
        return Gradients(found.rows, dense)


def _earlier_log_odds(batch: Batch) -> F32:
    """Return for each example the log odds of the labels before it in the batch, with a prior of one label of 0.5.

    Per-example training starts from the same rates. A first batch that is predicted as one half would teach the
    weights the base rate a second time, and its heavy negatives would shrink their steps too far to recover soon.
    """
    if batch.labels is None or batch.weights is None:
        return np.zeros(batch.size, np.float32)
    counts = np.stack([batch.labels, 1 - batch.labels]).astype(np.float64) * batch.weights
    positives, negatives = np.cumsum(counts, axis=1) - counts + 0.5
    found: F32 = np.log(positives / negatives).astype(np.float32)
    return found


class NormalisedLayers(Normalised):
    """A wrapper that normalizes inputs and adds the base-rate logit, for a factorization machine with layers.

    It does not update the running label mean, because the per-example learner does that.
    """

    def __init__(
        self,
        model: LayeredModel,
        layout: FeatureLayout,
        initial_bias: float | None,
        loss: Loss = LOGISTIC,
        shift: float = 0.0,
    ) -> None:
        super().__init__(model, layout, initial_bias, loss, shift)
        self._layered = model

    def forward_layered(self, inputs: Inputs) -> Layered:
        found = self._layered.forward_layered(self._scored(inputs))
        logits = self._batch_logits(found.logits, inputs)
        self._pending.put(inputs, logits)
        return found._replace(logits=logits)

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the layers' gradients, plus the update to the quantiles."""
        inputs, _ = self._pending.take()
        found = self._layered.backward_layers(self._within(dlogits, inputs))
        return Gradients(found.rows, {**found.dense, **self._quantiles})


def normalised(
    model: Model,
    layout: FeatureLayout,
    initial_bias: float | None,
    loss: Loss = LOGISTIC,
    shift: float = 0.0,
) -> Model:
    """Wrap a model with input normalization and the base-rate offset. A LayeredModel remains one."""
    if isinstance(model, LayeredModel):
        return NormalisedLayers(model, layout, initial_bias, loss, shift)
    return Normalised(model, layout, initial_bias, loss, shift)


def initial_logit_of(model: object) -> float:
    """Return a model's constant logit offset: its `initial_logit` attribute, or 0."""
    found: float = getattr(model, "initial_logit", 0.0)
    return found
