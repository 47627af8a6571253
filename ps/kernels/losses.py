"""The losses by which examples are learned one at a time: of a logit, its prediction, slope and curvature.

model.loss says what each is for, and has the same for whole batches. What is known of all labels is float32[2]
or more: how many there were, their mean, and what else the loss wants; see base_of.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store

LOGISTIC, FAKE_NEGATIVE_WEIGHTED, FAKE_NEGATIVE_CALIBRATION = range(3)
# From here on labels are numbers.
WEIGHTED_LOGISTIC, POISSON, SQUARED = range(3, 6)

_ONE = np.float32(1.0)
_ZERO = np.float32(0.0)
_HALF = np.float32(0.5)
_QUARTER = np.float32(0.25)
# The observed rate is believed up to here, whatever the stream says: log-odds of 14.
_LEAST_RATE = np.float32(1e-6)
# exp() of what is further from 0 leaves too little room in float32; no mean of labels is there.
_LARGEST_EXPONENT = np.float32(30.0)
_LEAST_MEAN = np.float32(1e-12)
# Predictions that are a smaller share of the mean say nothing of how much labels vary.
_LEAST_SHARE = np.float32(0.1)
_FAR = np.float32(np.inf)


@inlined
def sigmoid(logit: np.float32) -> np.float32:
    """1 / (1 + exp(-logit)) without overflow."""
    small = np.float32(math.exp(-abs(logit)))
    return np.float32((_ONE if logit >= _ZERO else small) / (_ONE + small))


@inlined
def probability_of(loss: Int, probability: np.float32) -> np.float32:
    """What is predicted by a loss of positives and negatives where the sigmoid of the logit is this."""
    if loss == FAKE_NEGATIVE_CALIBRATION:
        return np.float32(min(probability / max(_ONE - probability, _LEAST_RATE), _ONE))
    return probability


@inlined
def weight_of(loss: Int, probability: np.float32, label: np.float32) -> np.float32:
    """What a positive or negative weighs by its sigmoid; a constant to its gradient."""
    if loss == FAKE_NEGATIVE_WEIGHTED:
        return np.float32((_ONE + probability) * (_ONE if label > _ZERO else _ONE - probability))
    return _ONE


@inlined
def bounded_exp(logit: np.float32) -> np.float32:
    """exp(logit), bounded; NaN stays."""
    return np.float32(math.exp(min(max(logit, -_LARGEST_EXPONENT), _LARGEST_EXPONENT)))


@inlined
def base_logit(loss: Int, known: np.ndarray) -> np.float32:
    """What the mean of all labels adds to a logit, within bounds; known: there were some."""
    mean = load(known, 1)
    if loss == SQUARED:
        return _ZERO
    if loss >= WEIGHTED_LOGISTIC:
        return np.float32(math.log(max(mean, _LEAST_MEAN)))
    if loss == FAKE_NEGATIVE_WEIGHTED:
        # Each positive came as a negative, too: of 1 + p examples p are positive. A stream may begin otherwise.
        mean = min(mean / (_ONE - min(mean, _HALF)), _HALF * (_ONE + mean))
    rate = min(max(mean, _LEAST_RATE), _ONE - _LEAST_RATE)
    return np.float32(math.log(rate / (_ONE - rate)))


@inlined
def prediction_of(loss: Int, logit: np.float32, known: np.ndarray) -> np.float32:
    """What is predicted of the label."""
    if loss == SQUARED:
        return np.float32(load(known, 1) + _HALF * np.float32(math.sqrt(load(known, 2))) * logit)
    if loss >= WEIGHTED_LOGISTIC:
        return bounded_exp(logit)
    return probability_of(loss, sigmoid(logit))


@inlined
def _variance(loss: Int, mean: np.float32) -> np.float32:
    """Of a label with this mean, by the distribution that the loss is the likelihood of."""
    return np.float32(mean if loss == POISSON else mean * (_ONE + mean))


@inlined
def note_label(
    loss: Int,
    known: np.ndarray,
    label: np.float32,
    prediction: np.float32,
    count: np.float32,
    horizon: np.float32,
) -> None:
    """Add a label to what is known of them all; prediction: from before."""
    before = load(known, 0)
    seen = before + count
    if loss < WEIGHTED_LOGISTIC:
        # As if one half had been seen before.
        mean = load(known, 1) if before > _ZERO else _HALF
        store(known, 1, mean + count / (seen + _ONE) * (label - mean))
    else:
        share = count / seen
        mean = load(known, 1)
        moved = mean + share * (label - mean)
        store(known, 1, moved)
        if loss == SQUARED:
            spread = load(known, 2)
            store(known, 2, spread + share * ((label - mean) * (label - moved) - spread))
        elif before > _ZERO:
            expected = max(prediction, _LEAST_SHARE * moved, _LEAST_MEAN)
            found = (label - prediction) * (label - prediction) / _variance(loss, expected)
            noise = load(known, 2)
            store(known, 2, noise + share * (found - noise))
        else:
            store(known, 2, _ONE)
    store(known, 0, min(seen, horizon))


@inlined
def slope_of(
    loss: Int, logit: np.float32, label: np.float32, count: np.float32, known: np.ndarray
) -> tuple[np.float32, np.float32, np.float32]:
    """Of the loss of `count` such examples by the logit: slope and expected curvature, and how far the label is.

    The latter is infinite where no step of the slope over the curvature can go beyond the label.
    """
    if loss < WEIGHTED_LOGISTIC:
        probability = sigmoid(logit)
        count *= weight_of(loss, probability, label)
        curvature = count * probability * (_ONE - probability)
        return count * (probability - label), curvature, _FAR
    if loss == SQUARED:
        deviation = np.float32(math.sqrt(load(known, 2)))
        score = (label - load(known, 1)) / deviation if deviation > _ZERO else _ZERO
        return _HALF * count * (_HALF * logit - score), _QUARTER * count, _FAR
    mean = bounded_exp(logit)
    count /= max(load(known, 2), _LEAST_MEAN)
    if loss == WEIGHTED_LOGISTIC:
        count /= _ONE + mean
    distance = np.float32(math.log(label / mean)) if label > mean else _FAR
    return count * (mean - label), count * mean, distance
