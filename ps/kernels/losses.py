"""Loss functions for per-example training: the prediction, gradient and curvature at a logit.

model.loss documents each loss and has the batch versions. `known` (float32[>= 2]) holds the label statistics:
their count, their mean, and any further value that the loss needs.

    loss                       prediction
    LOGISTIC                   p = sigmoid(logit)
    FAKE_NEGATIVE_WEIGHTED     p, with each example reweighted
    FAKE_NEGATIVE_CALIBRATION  p / (1 - p), at most 1
    WEIGHTED_LOGISTIC          exp(logit), for labels with the variance mean * (1 + mean)
    POISSON                    exp(logit), for labels whose variance equals their mean
    SQUARED                    the labels' mean + their standard deviation * logit / 2

The two fake-negative losses are for streams in which every example arrives as a negative, and a positive arrives again.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store

LOGISTIC, FAKE_NEGATIVE_WEIGHTED, FAKE_NEGATIVE_CALIBRATION = range(3)
# The remaining losses take numeric labels.
WEIGHTED_LOGISTIC, POISSON, SQUARED = range(3, 6)

_ONE = np.float32(1.0)
_ZERO = np.float32(0.0)
_HALF = np.float32(0.5)
_QUARTER = np.float32(0.25)
# Clamps the base rate to log odds of about ±14.
_LEAST_RATE = np.float32(1e-6)
# Clamps the argument of exp() to leave headroom in float32. No realistic label mean is this extreme.
_LARGEST_EXPONENT = np.float32(30.0)
_LEAST_MEAN = np.float32(1e-12)
# When estimating label variance, predictions are floored at this fraction of the mean.
_LEAST_SHARE = np.float32(0.1)
_FAR = np.float32(np.inf)

# The fields of `known`. The dispersion is the labels' variance for SQUARED. For other numeric losses, it is the
# mean ratio of the squared error to the variance that the loss assumes.
_COUNT = 0
_MEAN = 1
_DISPERSION = 2


@inlined
def sigmoid(logit: np.float32) -> np.float32:
    """Return 1 / (1 + exp(-logit)), computed without overflow."""
    small = np.float32(math.exp(-abs(logit)))
    return np.float32((_ONE if logit >= _ZERO else small) / (_ONE + small))


@inlined
def loss_probability(loss: Int, probability: np.float32) -> np.float32:
    """Convert the sigmoid of a logit to the predicted probability under a binary loss."""
    if loss == FAKE_NEGATIVE_CALIBRATION:
        return np.float32(min(probability / max(_ONE - probability, _LEAST_RATE), _ONE))
    return probability


@inlined
def loss_example_weight(loss: Int, probability: np.float32, label: np.float32) -> np.float32:
    """Return the factor by which a binary loss weights an example. Gradients treat it as a constant."""
    if loss == FAKE_NEGATIVE_WEIGHTED:
        return np.float32((_ONE + probability) * (_ONE if label > _ZERO else _ONE - probability))
    return _ONE


@inlined
def bounded_exp(logit: np.float32) -> np.float32:
    """Return exp(logit) with the argument clamped. NaN is preserved."""
    return np.float32(math.exp(min(max(logit, -_LARGEST_EXPONENT), _LARGEST_EXPONENT)))


@inlined
def base_logit(loss: Int, known: np.ndarray) -> np.float32:
    """Return the clamped logit that predicts the mean label. At least one label must have been seen."""
    mean = load(known, _MEAN)
    if loss == SQUARED:
        return _ZERO
    if loss >= WEIGHTED_LOGISTIC:
        return np.float32(math.log(max(mean, _LEAST_MEAN)))
    if loss == FAKE_NEGATIVE_WEIGHTED:
        # Each positive also arrived as a negative, so a true rate p gives mean = p / (1 + p), and p = mean / (1 - mean).
        # At the start, the mean can reach 1/2 or more. The two bounds then keep p from exceeding 1.
        mean = min(mean / (_ONE - min(mean, _HALF)), _HALF * (_ONE + mean))
    rate = min(max(mean, _LEAST_RATE), _ONE - _LEAST_RATE)
    return np.float32(math.log(rate / (_ONE - rate)))


@inlined
def logit_to_prediction(loss: Int, logit: np.float32, known: np.ndarray) -> np.float32:
    """Convert a logit to the predicted label under the given loss."""
    if loss == SQUARED:
        return np.float32(
            load(known, _MEAN) + _HALF * np.float32(math.sqrt(load(known, _DISPERSION))) * logit
        )
    if loss >= WEIGHTED_LOGISTIC:
        return bounded_exp(logit)
    return loss_probability(loss, sigmoid(logit))


@inlined
def _label_variance(loss: Int, mean: np.float32) -> np.float32:
    """Return the variance of a label with this mean, under the distribution that the loss assumes."""
    return np.float32(mean if loss == POISSON else mean * (_ONE + mean))


@inlined
def record_label(
    loss: Int,
    known: np.ndarray,
    label: np.float32,
    prediction: np.float32,
    count: np.float32,
    horizon: np.float32,
) -> None:
    """Update the running label count and mean in `known`. `prediction` was made before the label was seen."""
    old_count = load(known, _COUNT)
    new_count = old_count + count

    if loss < WEIGHTED_LOGISTIC:
        # Use a prior of one label with the value 0.5.
        mean = load(known, _MEAN) if old_count > _ZERO else _HALF
        store(known, _MEAN, mean + count / (new_count + _ONE) * (label - mean))
    else:
        share = count / new_count
        mean = load(known, _MEAN)
        new_mean = mean + share * (label - mean)
        store(known, _MEAN, new_mean)

        if loss == SQUARED:  # Welford's update of the variance
            variance = load(known, _DISPERSION)
            store(
                known,
                _DISPERSION,
                variance + share * ((label - mean) * (label - new_mean) - variance),
            )
        elif old_count > _ZERO:
            expected = max(prediction, _LEAST_SHARE * new_mean, _LEAST_MEAN)
            ratio = (label - prediction) * (label - prediction) / _label_variance(loss, expected)
            dispersion = load(known, _DISPERSION)
            store(known, _DISPERSION, dispersion + share * (ratio - dispersion))
        else:
            store(known, _DISPERSION, _ONE)

    store(known, _COUNT, min(new_count, horizon))


@inlined
def loss_derivatives(
    loss: Int, logit: np.float32, label: np.float32, count: np.float32, known: np.ndarray
) -> tuple[np.float32, np.float32, np.float32]:
    """Return (gradient, expected curvature, logit distance to the label) for `count` identical examples.

    The distance is infinite if a Newton step cannot overshoot the label.
    """
    if loss < WEIGHTED_LOGISTIC:
        probability = sigmoid(logit)
        count *= loss_example_weight(loss, probability, label)
        curvature = count * probability * (_ONE - probability)
        return count * (probability - label), curvature, _FAR

    # The loss is (logit / 2 - z_score)^2 / 2, whose curvature equals the logistic loss's maximum.
    if loss == SQUARED:
        deviation = np.float32(math.sqrt(load(known, _DISPERSION)))
        z_score = (label - load(known, _MEAN)) / deviation if deviation > _ZERO else _ZERO
        return _HALF * count * (_HALF * logit - z_score), _QUARTER * count, _FAR

    # The logit is the log of the mean. Noisier labels count for less.
    mean = bounded_exp(logit)
    count /= max(load(known, _DISPERSION), _LEAST_MEAN)
    if loss == WEIGHTED_LOGISTIC:
        count /= _ONE + mean
    distance = np.float32(math.log(label / mean)) if label > mean else _FAR
    return count * (mean - label), count * mean, distance
