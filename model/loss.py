"""Losses: what a label means, what a logit predicts of it, and how wrong that is.

A model gives scores. Together with what is known of all labels so far, their rate or mean, a score is a logit, and
a logit a prediction on the scale of the labels. So a model begins at the mean, and learns as fast from prices in
cents as in millions. ps.kernels.losses has the same for one example at a time.
"""

from __future__ import annotations

import math
from types import MappingProxyType
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.kernels.sigmoid import sigmoids, sigmoids_of_few
from trilith.model.model import DenseShape
from trilith.ps.kernels import losses
from trilith.ps.optimizers import BASE_RATE, RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64
    from trilith.model.graph import Value

_ONE = np.float32(1)
# Labels after which the past fades: a mean wants precision.
_HORIZON = 1e6
# A rate is believed up to here, log-odds of 14: as in ps.kernels.losses.
_LEAST_RATE = 1e-6
_LEAST_MEAN = 1e-12
_LEAST_SHARE = 0.1
# Of logistic loss they are 1 at most. With a lower bound, means of labels that vary much would come out too low.
_LARGEST_ERROR = np.float32(4)
_LARGEST_EXPONENT = np.float32(30)
# A single absurd label would else make what is known of all too large to be pushed (ps.gradients.GRADIENT_LIMIT).
_LARGEST_SPREAD = np.float32(9e14)


def sigmoid(logits: F32) -> F32:
    """1 / (1 + exp(-logit)) without overflow, float32[n]."""
    decay: F32 = np.exp(-np.abs(logits))
    probabilities: F32 = np.where(logits >= 0, np.float32(1), decay) / (np.float32(1) + decay)
    return probabilities


class Loss:
    """Logistic loss: labels are 0 or 1, and predicted is the probability of 1. The base of all others.

    kind: its number in ps.kernels.losses. name: as in a job file. of_numbers: labels are numbers, not 0 and 1.
    is_of_amounts: these are 0 or more.

    known: float32[2] or more, the dense variable `variable`: how many labels there were, their mean, and what else
    the loss wants. Weights learned by one loss say nothing to another that has another variable.

    heads: the names of the labels, where there are several (model.heads).
    """

    kind: int = losses.LOGISTIC
    name: str = "logistic"
    of_numbers: bool = False
    is_of_amounts: bool = False
    variable: str = BASE_RATE
    heads: tuple[str, ...] = ()

    def predictions(self, logits: F32) -> F32:
        """What the logits say of the labels, on their scale: float32[n], new."""
        return sigmoid(logits)

    def graph(self, logits: Value) -> Value:
        """The same in ONNX."""
        return logits.then("Sigmoid")

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        """The derivative of each example's loss by its logit: float32[n], new. predictions: of these logits.

        Weights that depend on the prediction are constants to it.
        """
        return predictions - labels

    def known_shape(self) -> DenseShape:
        """Of what is known of all labels; here as if one half had been seen before."""
        optimizer = RunningMean(group=2, horizon=_HORIZON, prior=1.0, start=0.5)
        return DenseShape((2,), optimizer=optimizer)

    def observed(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:  # noqa: ARG002
        """What a batch, of at least one label, adds to what is known, in the form of RunningMean.

        logits: float32[n], of the batch, from before learning.
        """
        return _count_and_mean(labels, weights)

    def logits(self, scores: F32, known: F32) -> F32:
        """The logits of a model's scores, float32[n], in their place."""
        if known.item(0) > 0:
            scores += np.float32(self.base_logit(known.item(1)))
        return scores

    def base_logit(self, mean: float) -> float:
        """The logit of an example of which nothing but the mean of all labels is known, within bounds."""
        return _log_odds(mean)

    def by_score(self, errors: F32, known: F32) -> F32:  # noqa: ARG002
        """The derivative by the scores, from that by the logits: float32[n]."""
        return errors


class FakeNegativeWeighted(Loss):
    """Logistic loss for a stream in which each positive also came as a negative before (Ktena et al. 2019, 3.2).

    Positives weigh 1 + p and negatives (1 - p) (1 + p), p being the prediction: then the expected gradient is
    zero where p is the probability without the fake negatives.
    """

    kind = losses.FAKE_NEGATIVE_WEIGHTED
    name = "fake_negative_weighted"

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        weights = (_ONE + predictions) * np.where(labels > 0, _ONE, _ONE - predictions)
        return weights * (predictions - labels)

    def base_logit(self, mean: float) -> float:
        # Of 1 + p examples p are positive, but a stream may begin otherwise.
        return _log_odds(min(mean / (1 - min(mean, 0.5)), (1 + mean) / 2))


class FakeNegativeCalibration(Loss):
    """For the same streams: the model learns the share b of positives among all examples, fake ones too.

    Predicted is b / (1 - b), the probability without them (Ktena et al. 2019, 3.2), at most 1.
    """

    kind = losses.FAKE_NEGATIVE_CALIBRATION
    name = "fake_negative_calibration"

    def predictions(self, logits: F32) -> F32:
        odds: F32 = np.exp(np.minimum(logits, np.float32(0)))
        return odds

    def graph(self, logits: Value) -> Value:
        return logits.then("Min", 0.0).then("Exp")

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return sigmoid(logits) - labels


class _LossOfAmounts(Loss):
    """The base of losses whose labels are 0 or more, and whose logit is the logarithm of the expected label.

    Each is the likelihood of a distribution. Labels vary more than that, or less: by how much is known of them all,
    so that errors count for no more than they say (quasi-likelihood: McCullagh and Nelder 1989, chapter 9). Before
    any label is known, nothing is learned but their mean.
    """

    of_numbers = True
    is_of_amounts = True

    def _variance(self, means: F32) -> F32:
        """Of labels with these means, by the distribution."""
        raise NotImplementedError

    def predictions(self, logits: F32) -> F32:
        amounts: F32 = np.exp(np.clip(logits, -_LARGEST_EXPONENT, _LARGEST_EXPONENT))
        return amounts

    def graph(self, logits: Value) -> Value:
        return logits.then("Clip", -_LARGEST_EXPONENT, _LARGEST_EXPONENT).then("Exp")

    def known_shape(self) -> DenseShape:
        """The third: the variance of the labels over that of the distribution."""
        return DenseShape((3,), optimizer=RunningMean(group=3, horizon=_HORIZON))

    def observed(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:
        count, mean = _count_and_mean(labels, weights).tolist()
        noise = 1.0
        if known[0] > 0:
            # Predictions that are a smaller share of the mean say nothing of how much labels vary.
            least = max(_LEAST_SHARE * float(known[1]), _LEAST_MEAN)
            means = np.maximum(self.predictions(logits), np.float32(least))
            found = np.square(labels - means) / self._variance(means)
            noise = float(_count_and_mean(found, weights)[1])
        return np.array([count, mean, noise], np.float32)

    def base_logit(self, mean: float) -> float:
        return math.log(max(mean, _LEAST_MEAN))

    def by_score(self, errors: F32, known: F32) -> F32:
        if known[0] <= 0:
            return np.zeros_like(errors)
        # Optimizers of batches expect a curvature of a quarter an example at most, as of logistic loss.
        mean = np.maximum(known[1:2], np.float32(_LEAST_MEAN))
        curvature = float(mean[0] * mean[0] / self._variance(mean)[0])
        return _bounded(errors / np.float32(max(float(known[2]), 4 * curvature, _LEAST_MEAN)))


class WeightedLogistic(_LossOfAmounts):
    """For watch time: the odds are the expected time (Covington et al. 2016, section 4.2).

    There an impression is a positive that weighs its time, or a negative that weighs 1. Here it is both: then the
    odds are the expected time exactly, not only where few impressions are watched. It is the likelihood of a
    geometric distribution, whose deviation is as large as its mean.
    """

    kind = losses.WEIGHTED_LOGISTIC
    name = "weighted_logistic"
    variable = "labels.weighted_logistic"

    def _variance(self, means: F32) -> F32:
        return means * (_ONE + means)

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return (predictions - labels) / (_ONE + predictions)


class Poisson(_LossOfAmounts):
    """For counts."""

    kind = losses.POISSON
    name = "poisson"
    variable = "labels.poisson"

    def _variance(self, means: F32) -> F32:
        return means

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return predictions - labels


class Squared(Loss):
    """For numbers of any size and sign: the logit is the expected label.

    A score of 2 is one standard deviation of the labels, which gives the loss the curvature of the logistic one
    in its middle: rates that suit one suit the other.
    """

    kind = losses.SQUARED
    name = "squared"
    variable = "labels.squared"
    of_numbers = True

    def predictions(self, logits: F32) -> F32:
        return logits.copy()

    def graph(self, logits: Value) -> Value:
        return logits

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:  # noqa: ARG002
        return predictions - labels

    def known_shape(self) -> DenseShape:
        """The third: the variance of the labels."""
        return DenseShape((3,), optimizer=RunningMean(group=3, horizon=_HORIZON))

    def observed(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:  # noqa: ARG002
        count, mean = _count_and_mean(labels, weights).tolist()
        middle = known[1] if known[0] > 0 else np.float32(mean)
        spread = _count_and_mean(np.square(labels - middle), weights)[1]
        return np.array([count, mean, min(spread, _LARGEST_SPREAD)], np.float32)

    def logits(self, scores: F32, known: F32) -> F32:
        scores *= np.float32(0.5 * math.sqrt(known[2]))
        scores += known[1]
        return scores

    def base_logit(self, mean: float) -> float:
        return mean

    def by_score(self, errors: F32, known: F32) -> F32:
        """Of the loss in units of the labels' variance."""
        if known[2] <= 0:
            return np.zeros_like(errors)
        return _bounded(errors * np.float32(0.5 / math.sqrt(known[2])))


def _count_and_mean(values: F32 | F64, weights: F32 | None) -> F32:
    """How many values there are, at least one, and their mean: float32[2]; both by weight."""
    if weights is None:
        return np.array([len(values), values.mean()], np.float32)
    count = float(weights.sum(dtype=np.float64))
    total = float(np.dot(values.astype(np.float64), weights))
    return np.array([count, total / count if count else 0.0], np.float32)


def _bounded(errors: F32) -> F32:
    """Errors by the score, none so large that it throws the weights of its batch far beyond its label."""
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
    """loss.predictions(logits), for few logits; None if one of them is not finite."""
    if type(loss).predictions is Loss.predictions:
        found = np.empty_like(logits)
        fill = sigmoids_of_few if len(logits) <= BRIEF else sigmoids
        return found if fill(logits, found) else None
    return loss.predictions(logits) if np.isfinite(logits).all() else None


def loss_of(model: object) -> Loss:
    """The loss that a model is for: its attribute loss, or else logistic."""
    loss: Loss = getattr(model, "loss", LOGISTIC)
    return loss
