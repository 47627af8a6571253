"""Loss functions, which define how logits become predictions and how errors are computed.

A model outputs scores. Running label statistics, such as the base rate or the mean, turn a score into a
logit, and the logit into a prediction on the label's scale. A model therefore starts at the mean and trains
equally fast at any label scale. ps.kernels.losses has the per-example versions.

    score --logits()--> logit --predictions()--> prediction

Training goes the other way. logit_gradients() returns the *errors*, which are the gradients with respect to the
logits, and score_gradients() converts them for the model. In all methods, `known` is the label statistics before the
batch: float32[count, mean], followed by a spread if labels are numeric.
"""

from __future__ import annotations

import math
from types import MappingProxyType
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.kernels.sigmoid import sigmoids, sigmoids_small
from trilith.model.model import DenseShape
from trilith.ps.kernels import losses
from trilith.ps.optimizers import BASE_RATE, RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64
    from trilith.model.graph import Value
    from trilith.ps.optimizers.links import Link

_ONE = np.float32(1)
# The entries of the label statistics. Only numeric labels have a spread: their variance or dispersion.
_COUNT, _MEAN, _SPREAD = range(3)
# The number of labels after which running statistics start to forget. It is large, for a precise mean.
_HORIZON = 1e6
# Clamps the base rate to log odds of about ±14, as in ps.kernels.losses.
_LEAST_RATE = 1e-6
# Keeps the logarithm of a mean label finite.
_LEAST_MEAN = 1e-12
# In the estimate of the dispersion, a prediction counts as at least this share of the mean.
_LEAST_SHARE = 0.1
# Clamps errors (at most 1 for logistic loss). A tighter bound would underestimate heavy-tailed means.
_LARGEST_ERROR = np.float32(4)
# Clamps the logits of non-negative labels, so that their exponentials are finite and above 0.
_LARGEST_EXPONENT = np.float32(30)
# For non-negative labels, to_unit_interval() maps a label of this many times the mean to 0.5.
_PIVOT = 4


def sigmoid(logits: F32) -> F32:
    """Return 1 / (1 + exp(-logit)) as float32[n], without overflow."""
    decay: F32 = np.exp(-np.abs(logits))
    probabilities: F32 = np.where(logits >= 0, np.float32(1), decay) / (np.float32(1) + decay)
    return probabilities


class Loss:
    """Logistic loss for binary labels, and the base class of all other losses.

    kind, name: The loss's number in ps.kernels.losses, and its name in a job file.
    of_numbers: Whether labels are numeric.
    is_of_amounts: Whether labels are numeric and must be non-negative.
    variable: The name of the dense variable with the label statistics (count, mean and any extra value),
        which methods receive as `known`. Weights only transfer between losses with the same variable.
    heads: The label names of a multi-task model (model.labeling.heads).
    link: The function that converts a prediction to a logit.
    largest_label: The upper limit of labels. For numeric labels, it is the limit that float32 allows.
    """

    kind: int = losses.LOGISTIC
    name: str = "logistic"
    of_numbers: bool = False
    is_of_amounts: bool = False
    variable: str = BASE_RATE
    heads: tuple[str, ...] = ()
    link: Link = "logit"
    largest_label = 1.0

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((self.name, self.heads))

    @property
    def logistic_labels(self) -> list[str]:
        """The labels that have the plain logistic loss. The name of a model's only label is empty."""
        return [""] if self.name == Loss.name else []

    @property
    def numeric_labels(self) -> list[str]:
        """The labels that are numbers, named as in logistic_labels."""
        return [""] if self.of_numbers else []

    @property
    def stacked_labels(self) -> list[str]:
        """The labels that pair counts and a stacked regression can correct.

        These are the labels with the plain logistic loss, or a numeric label if it is the model's only label.
        """
        if self.heads or self.logistic_labels:
            return self.logistic_labels
        return self.numeric_labels

    def predictions(self, logits: F32) -> F32:
        """Convert logits to predictions on the label's scale, as a new float32[n] array."""
        return sigmoid(logits)

    def to_onnx(self, logits: Value) -> Value:
        """Add the equivalent of predictions() to an ONNX graph."""
        return logits.apply("Sigmoid")

    def logit_gradients(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        """Return the gradient of each example's loss with respect to its logit, as a new float32[n] array.

        Example weights that depend on the prediction are treated as constants.
        """
        return predictions - labels

    def label_weights(self, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        """Return the weight of each label in the loss, which is 0 if the label is missing."""
        return np.ones_like(labels)

    def label_stats_shape(self) -> DenseShape:
        """Return the shape of the label statistics. Logistic loss uses a prior of one label of 0.5."""
        optimizer = RunningMean(group=2, horizon=_HORIZON, prior=1.0, start=0.5)
        return DenseShape((2,), optimizer=optimizer)

    def label_stats(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:  # noqa: ARG002
        """Return the count and mean of a non-empty batch's labels, to update the running label statistics.

        logits: float32[n], computed before training on the batch.
        """
        return _count_and_mean(labels, weights)

    def logits(self, scores: F32, known: F32) -> F32:
        """Convert a model's raw scores (float32[n]) to logits in place, by adding the base rate's logit."""
        if known.item(_COUNT) > 0:
            scores += np.float32(self.base_logit(known.item(_MEAN)))
        return scores

    def base_logit(self, mean: float) -> float:
        """Return the clamped logit that predicts the mean label."""
        return _log_odds(mean)

    def score_gradients(self, errors: F32, known: F32) -> F32:  # noqa: ARG002
        """Convert gradients with respect to the logits into gradients with respect to the raw model output."""
        return errors


class FakeNegativeWeighted(Loss):
    """Logistic loss for streams in which each positive first arrives as a negative (Ktena et al. 2019, 3.2).

    With prediction p, positives have weight 1 + p and negatives (1 - p) (1 + p). The expected gradient is
    then zero when p is the true probability without the fake negatives.
    """

    kind = losses.FAKE_NEGATIVE_WEIGHTED
    name = "fake_negative_weighted"

    def label_weights(self, predictions: F32, labels: F32) -> F32:
        weights: F32 = (_ONE + predictions) * np.where(labels > 0, _ONE, _ONE - predictions)
        return weights

    def logit_gradients(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return self.label_weights(predictions, labels) * (predictions - labels)

    def base_logit(self, mean: float) -> float:
        # Of 1 + p examples, p are positive, except possibly at the start of a stream.
        # So mean = p / (1 + p), and p = mean / (1 - mean). The two limits keep p below 1 if the mean reaches 0.5.
        true_rate = mean / (1 - min(mean, 0.5))
        halfway_to_one = (1 + mean) / 2
        return _log_odds(min(true_rate, halfway_to_one))


class FakeNegativeCalibration(Loss):
    """Logistic loss that corrects for fake negatives at prediction time (Ktena et al. 2019, 3.2).

    The model learns the positive rate b including fake negatives, and predicts min(b / (1 - b), 1).
    """

    kind = losses.FAKE_NEGATIVE_CALIBRATION
    name = "fake_negative_calibration"

    def predictions(self, logits: F32) -> F32:
        odds: F32 = np.exp(np.minimum(logits, np.float32(0)))
        return odds

    def to_onnx(self, logits: Value) -> Value:
        return logits.apply("Min", 0.0).apply("Exp")

    def logit_gradients(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return sigmoid(logits) - labels


class NumericLoss(Loss):
    """The base class of regression losses. Their label statistics are a count, a mean and a spread."""

    of_numbers = True

    def label_stats_shape(self) -> DenseShape:
        return DenseShape((3,), optimizer=RunningMean(group=3, horizon=_HORIZON))

    def to_logits(self, predictions: F32) -> F32:
        """Invert predictions()."""
        raise NotImplementedError

    def logit_per_unit_score(self, known: F32) -> float:  # noqa: ARG002
        """Return the change in the logit that a score of 1 causes."""
        return 1.0

    def normalize_labels(self, labels: F32, known: F32) -> F32:
        """Return labels free of their unit, on the scale that a score predicts."""
        raise NotImplementedError

    def to_unit_interval(self, labels: F32, known: F32) -> F32:
        """Map labels to the range from 0 to 1, keeping their order, so that pair counts can treat them as clicks."""
        raise NotImplementedError

    def updated_stats(self, labels: F32, known: F32 | None) -> F32:
        """Return the label statistics after adding a batch's labels. The spread is valid for squared loss."""
        count, mean, spread = (0.0, 0.0, 0.0) if known is None else known.tolist()
        total = (count + len(labels)) or 1.0
        distances = labels - np.float64(mean)
        shift = distances.sum() / total
        # The mean moves by `shift`, which adds shift² to the mean squared distance of the earlier labels.
        spread = (count * (spread + shift**2) + np.square(distances - shift).sum()) / total
        return np.array([total, mean + shift, spread], np.float32)


class _NonNegativeLoss(NumericLoss):
    """The base class of losses for non-negative labels, where the logit is the log of the expected label.

    Each loss is the likelihood of a distribution. Errors are scaled by the observed dispersion of the labels
    relative to that distribution (quasi-likelihood: McCullagh and Nelder 1989, chapter 9). Until the first
    labels are seen, only their mean is learned.
    """

    is_of_amounts = True
    link = "log"
    largest_label = 1e12

    def _variance(self, means: F32) -> F32:
        """Return the variance that the loss's distribution has at each of these means."""
        raise NotImplementedError

    def predictions(self, logits: F32) -> F32:
        amounts: F32 = np.exp(np.clip(logits, -_LARGEST_EXPONENT, _LARGEST_EXPONENT))
        return amounts

    def to_onnx(self, logits: Value) -> Value:
        return logits.apply("Clip", -_LARGEST_EXPONENT, _LARGEST_EXPONENT).apply("Exp")

    def to_logits(self, predictions: F32) -> F32:
        logits: F32 = np.log(predictions)
        return logits

    def normalize_labels(self, labels: F32, known: F32) -> F32:
        return labels / np.float32(max(known.item(_MEAN), _LEAST_MEAN))

    def to_unit_interval(self, labels: F32, known: F32) -> F32:
        relative = self.normalize_labels(labels, known)
        return relative / (relative + np.float32(_PIVOT))

    def label_stats(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:
        count, mean = _count_and_mean(labels, weights).tolist()
        # The dispersion is the mean ratio of the squared errors to the variances that the distribution expects.
        dispersion = 1.0
        if known[_COUNT] > 0:
            least = max(_LEAST_SHARE * float(known[_MEAN]), _LEAST_MEAN)
            means = np.maximum(self.predictions(logits), np.float32(least))
            residuals = np.square(labels - means) / self._variance(means)
            dispersion = float(_count_and_mean(residuals, weights)[1])
        return np.array([count, mean, dispersion], np.float32)

    def base_logit(self, mean: float) -> float:
        return math.log(max(mean, _LEAST_MEAN))

    def score_gradients(self, errors: F32, known: F32) -> F32:
        if known[_COUNT] <= 0:
            return np.zeros_like(errors)
        # Batch optimizers expect a curvature of at most 1/4 per example, as with logistic loss. The curvature at the
        # mean label is mean² / variance, so a divisor of at least 4 times that meets the bound.
        mean = np.maximum(known[_MEAN : _MEAN + 1], np.float32(_LEAST_MEAN))
        curvature = float(mean[0] * mean[0] / self._variance(mean)[0])
        divisor = max(float(known[_SPREAD]), 4 * curvature, _LEAST_MEAN)
        return _clip_gradients(errors / np.float32(divisor))


class WeightedLogistic(_NonNegativeLoss):
    """A loss for watch time, in which the odds equal the expected time (Covington et al. 2016, section 4.2).

    In the paper, an impression is either a positive weighted by its time or a negative with weight 1. Here it
    is both, so the odds equal the expected time even if many impressions are watched. This is the likelihood
    of a geometric distribution, whose standard deviation is about its mean.
    """

    kind = losses.WEIGHTED_LOGISTIC
    name = "weighted_logistic"
    variable = "labels.weighted_logistic"

    def _variance(self, means: F32) -> F32:
        return means * (_ONE + means)

    def logit_gradients(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return (predictions - labels) / (_ONE + predictions)


class Poisson(_NonNegativeLoss):
    """Poisson loss for count labels."""

    kind = losses.POISSON
    name = "poisson"
    variable = "labels.poisson"

    def _variance(self, means: F32) -> F32:
        return means


class Squared(NumericLoss):
    """Squared loss for labels of any scale and sign, where the logit is the expected label.

    A score of 2 is one standard deviation of the labels. This matches the peak curvature of logistic loss, so
    the same learning rates suit both.
    """

    kind = losses.SQUARED
    name = "squared"
    variable = "labels.squared"
    link = "identity"
    largest_label = 1e15

    def predictions(self, logits: F32) -> F32:
        return logits.copy()

    def to_onnx(self, logits: Value) -> Value:
        return logits

    def to_logits(self, predictions: F32) -> F32:
        return predictions

    def logit_per_unit_score(self, known: F32) -> float:
        return 0.5 * math.sqrt(known.item(_SPREAD))

    def normalize_labels(self, labels: F32, known: F32) -> F32:
        # Without any spread, the infinite unit makes every score 0.
        unit = self.logit_per_unit_score(known) or math.inf
        scores: F32 = (labels - known[_MEAN]) / np.float32(unit)
        return scores

    def to_unit_interval(self, labels: F32, known: F32) -> F32:
        # Half a score is the label's distance from the mean, in standard deviations.
        return sigmoid(np.float32(0.5) * self.normalize_labels(labels, known))

    def label_stats(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:  # noqa: ARG002
        count, mean = _count_and_mean(labels, weights).tolist()
        middle = known[_MEAN] if known[_COUNT] > 0 else np.float32(mean)
        spread = _count_and_mean(np.square(labels - middle), weights)[1]
        return np.array([count, mean, spread], np.float32)

    def logits(self, scores: F32, known: F32) -> F32:
        scores *= np.float32(self.logit_per_unit_score(known))
        scores += known[_MEAN]
        return scores

    def base_logit(self, mean: float) -> float:
        return mean

    def score_gradients(self, errors: F32, known: F32) -> F32:
        """Convert logit gradients to gradients of the raw model output, normalized by the label spread."""
        if known[_SPREAD] <= 0:
            return np.zeros_like(errors)
        return _clip_gradients(errors * np.float32(0.5 / math.sqrt(known[_SPREAD])))


def _count_and_mean(values: F32 | F64, weights: F32 | None) -> F32:
    """Return the total weight of the values and their weighted mean, as float32[2]."""
    if weights is None:
        return np.array([len(values), values.mean()], np.float32)
    count = float(weights.sum(dtype=np.float64))
    total = float(np.dot(values.astype(np.float64), weights))
    return np.array([count, total / count if count else 0.0], np.float32)


def _clip_gradients(errors: F32) -> F32:
    """Clip score gradients so that one outlier cannot push the weights far beyond its label."""
    return np.clip(errors, -_LARGEST_ERROR, _LARGEST_ERROR)


def _log_odds(rate: float) -> float:
    rate = min(max(rate, _LEAST_RATE), 1 - _LEAST_RATE)
    return math.log(rate / (1 - rate))


LOGISTIC = Loss()
LOSSES: Mapping[str, Loss] = MappingProxyType(
    {
        loss.name: loss
        for loss in (
            LOGISTIC,
            FakeNegativeWeighted(),
            FakeNegativeCalibration(),
            WeightedLogistic(),
            Poisson(),
            Squared(),
        )
    }
)


def finite_predictions(loss: Loss, logits: F32) -> F32 | None:
    """Return loss.predictions(logits), or None if any logit is not finite. Optimized for small arrays."""
    # For a loss that predicts a plain sigmoid, one kernel computes it and checks the logits.
    if type(loss).predictions is Loss.predictions:
        predictions = np.empty_like(logits)
        fill = sigmoids_small if len(logits) <= BRIEF else sigmoids
        return predictions if fill(logits, predictions) else None
    return loss.predictions(logits) if np.isfinite(logits).all() else None
