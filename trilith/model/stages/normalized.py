"""Running stream statistics that a model uses besides its weights: the base rate and numeric quantiles.

Both are dense variables updated by the same pushes as the weights, so checkpoints and replicas include them.
A numeric input is quantile-normalized to a normal score. For normal data, this equals the usual z-score, and
for log-normal data, the z-score of the logarithm. Scores are always bounded, so units, outliers, IDs and
timestamps do no harm. A regression needs linear inputs, so it gets bounded z-scores (docs/design/models.md#inputs).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.kernels.scores import normal_scores, normal_scores_small
from trilith.model.loss import Loss
from trilith.model.model import DenseShape
from trilith.model.stages.stage import InputStage, PipelineSpec
from trilith.ps.optimizers.quantiles import (
    ROW_WIDTH,
    SCORES,
    QuantileSketch,
    fill_missing_quantiles,
    sample_columns,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.graph import Value

QUANTILES = "quantiles"
# A score large enough that subtracting an offset loses no precision.
_FAR = 2.0**40
# Z-scores reach this many times as far as normal scores, which is 12 standard deviations.
_REACH = np.float32(5)
# The share of the values that each quantile stands for.
_MASSES = np.exp(-0.5 * SCORES.astype(np.float64) ** 2) * np.gradient(SCORES)
_MASSES /= _MASSES.sum()
# If one gap between quantiles spans this share of the range, the column is a flag or has a sentinel such as 999999.
_LARGEST_GAP = 0.95
# A first batch with a weight above this counts as heavily weighted.
_HEAVY_WEIGHT = 2


class Normaliser(InputStage):
    """Converts the dense inputs in layout.normalised to normal scores, and tracks their quantiles.

    The variable (`sketches`) has an unused row 0, and then one row for each input: a count, and the quantile at each
    of the normal scores SCORES. A value's score is interpolated between those quantiles, which are called knots.
    """

    name = QUANTILES

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        layout = spec.layout
        self.names = layout.normalised
        self._width = layout.dense_width
        self._columns = np.array([layout.numbers.index(name) for name in self.names], np.int64)
        # This is scratch for the kernel.
        self._level: F32 = np.empty(len(SCORES), np.float32)
        self._linear = layout.standardised
        # The bytes of the latest quantiles, with the result of _linear_knots() for them.
        self._last: tuple[bytes, F32, F32] | None = None

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:  # noqa: ARG003
        return True

    def _quantile_knots(self, sketches: F32) -> tuple[F32, F32 | None]:
        """Return the values that map to SCORES, and a factor for each input's score if any is linear."""
        if not self._linear:
            return sketches, None
        key = sketches.tobytes()
        if self._last is None or self._last[0] != key:
            self._last = (key, *self._linear_knots(sketches))
        return self._last[1:]

    def _linear_knots(self, sketches: F32) -> tuple[F32, F32]:
        """Give the standardized inputs knots on a straight line, so that interpolation yields z-score / _REACH.

        Return the knots in the layout of `sketches`, and a factor for each dense input: _REACH if it is linear, or 1.
        """
        quantiles = sketches[:, 1:]  # column 0 is the count
        mean = quantiles @ _MASSES[:, None]
        deviation = np.sqrt((quantiles - mean) ** 2 @ _MASSES[:, None])

        # There is one flag for each row of `sketches`. The name "" stands for the unused row 0.
        is_linear = np.isin(["", *self.names], self._linear)
        is_spread_out = np.diff(quantiles).max(axis=1) < _LARGEST_GAP * np.ptp(quantiles, axis=1)
        is_linear &= is_spread_out

        knots = sketches.copy()
        knots[is_linear, 1:] = (mean + deviation * _REACH * SCORES)[is_linear]
        factors = np.ones(self._width, np.float32)
        factors[self._columns[is_linear[1:]]] = _REACH
        return knots, factors

    def dense_shapes(self) -> dict[str, DenseShape]:
        """Return the shape of the `quantiles` variable: a count and the quantiles of each normalized feature.

        The first row is unused, so that the variable persists when features are added or removed.
        """
        row_parts = (("", 1), *((name, 1) for name in self.names))
        parts = (row_parts, None)
        shape = (1 + len(self.names), ROW_WIDTH)
        return {QUANTILES: DenseShape(shape, parts=parts, optimizer=QuantileSketch())}

    def apply(self, numbers: F32, dense: Mapping[str, F32], updates: dict[str, F32] | None) -> F32:
        """Return the numeric inputs (float32[n, k]) as normal scores or z-scores.

        A column without running quantiles uses those of the training batch, or becomes 0 in inference.
        """
        if not self.names or not len(numbers):
            return numbers
        sketches = dense.get(QUANTILES)
        if sketches is None:
            return numbers

        if updates is not None:
            updates[QUANTILES] = sample_columns(numbers, self._columns)
            sketches = fill_missing_quantiles(sketches, updates[QUANTILES])

        knots, factors = self._quantile_knots(np.ascontiguousarray(sketches))
        out = np.empty_like(numbers)
        write = normal_scores_small if numbers.size <= BRIEF else normal_scores
        write(np.ascontiguousarray(numbers), self._columns, knots[1:], SCORES, self._level, out)
        return out if factors is None else out * factors

    def to_onnx(self, numbers: Value, dense: Mapping[str, F32]) -> Value:
        """Add quantile normalization (see apply()) to an ONNX graph, as a sum of clipped linear segments."""
        if not self.names:
            return numbers

        # Each dense input gets a row of ascending knots. Row 0 of `knots` is unused, and column 0 is the count.
        quantiles = np.zeros((self._width, len(SCORES)), np.float32)
        knots, _ = self._quantile_knots(dense[QUANTILES])
        quantiles[self._columns] = np.maximum.accumulate(knots[1:, 1:], axis=1)

        # apply() gives the scores at the quantiles, and beyond both ends.
        levels = self.apply(quantiles.T.copy(), dense, None).T
        infinities = np.outer([-np.inf, np.inf], np.ones(self._width)).astype(np.float32)
        least, most = self.apply(infinities, dense, None)

        # Each segment adds its rise, times the share of the segment that lies below the number.
        gaps = np.diff(quantiles)
        above_starts = numbers.expand_dims(2) - quantiles[:, :-1]  # [n, inputs, segments]
        shares = above_starts.apply("Div", np.where(gaps > 0, gaps, 1))
        scores = (shares.apply("Clip", 0.0, 1.0) * np.diff(levels)).sum(2) + levels[:, 0]

        scores = numbers.apply("Less", quantiles[:, 0]).apply("Where", least, scores)
        scores = numbers.apply("Greater", quantiles[:, -1]).apply("Where", most, scores)
        scores = numbers.apply("IsNaN").apply("Where", 0.0, scores)
        is_scored = np.isin(np.arange(self._width), self._columns)
        return numbers.graph.add_node("Where", is_scored, scores, numbers)


class BaseRate:
    """Converts a core's scores to logits that start at the observed mean label, or at `initial_bias`."""

    def __init__(self, loss: Loss, initial_bias: float | None) -> None:
        self._loss = loss
        self._uses_observed_mean = initial_bias is None
        self.fixed = np.float32(initial_bias or 0)

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        if not self._uses_observed_mean:
            return {}
        return {self._loss.variable: self._loss.label_stats_shape()}

    def logits(self, scores: F32, dense: Mapping[str, F32]) -> F32:
        """Convert scores to logits in place."""
        if self._uses_observed_mean:
            return self._loss.logits(scores, dense[self._loss.variable])
        scores += self.fixed
        return scores

    def batch_logits(self, scores: F32, inputs: Inputs) -> F32:
        """Convert scores to logits in place. A heavily weighted first batch uses its own base rate."""
        logits = self.logits(scores, inputs.dense)

        sampling = inputs.batch.sampling
        is_weighted = sampling is not None and sampling.negative_weight > 1
        # The class Loss itself, without its subclasses, is the plain logistic loss.
        if inputs.batch.weights is not None and type(self._loss) is Loss:
            is_weighted |= bool(inputs.batch.weights.max(initial=0) > _HEAVY_WEIGHT)

        if is_weighted and self._uses_observed_mean:
            labels_so_far = inputs.dense[self._loss.variable][0]
            if labels_so_far <= 0:
                logits += running_label_log_odds(inputs.batch)
        return logits

    def to_onnx(self, scores: Value, dense: Mapping[str, F32]) -> Value:
        # Logits are a linear function of scores, so two points determine it.
        points = np.outer([0, _FAR], np.ones(max(len(self._loss.heads), 1))).astype(np.float32)
        offsets, far = self.logits(points, dense)
        return scores.scaled((far - offsets) / _FAR, offsets)

    def score_gradients(self, dlogits: F32, dense: Mapping[str, F32]) -> F32:
        """Convert logit gradients to gradients with respect to the scores."""
        if not self._uses_observed_mean:
            return dlogits
        return self._loss.score_gradients(dlogits, dense[self._loss.variable])

    def update(self, logits: F32, inputs: Inputs) -> Mapping[str, F32]:
        """Return a batch's update to the label statistics."""
        batch = inputs.batch
        name = self._loss.variable
        if not self._uses_observed_mean or batch.labels is None or not batch.size:
            return {}
        return {
            name: self._loss.label_stats(batch.labels, batch.weights, logits, inputs.dense[name])
        }


def running_label_log_odds(batch: Batch) -> F32:
    """Return for each example the log odds of the labels before it in the batch, with a prior of one label of 0.5.

    Per-example training starts from the same rates. A first batch that is predicted as one half would teach the
    weights the base rate a second time, and its heavy negatives would shrink their steps too far to recover soon.
    """
    if batch.labels is None:
        return np.zeros(batch.size, np.float32)
    counts = np.stack([batch.labels, 1 - batch.labels]).astype(np.float64)
    counts *= 1 if batch.weights is None else batch.weights
    counts_before = np.cumsum(counts, axis=1) - counts
    positives, negatives = counts_before + 0.5
    log_odds: F32 = np.log(positives / negatives).astype(np.float32)
    return log_odds
