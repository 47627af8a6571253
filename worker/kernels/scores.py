"""Kernels that accumulate a batch's losses, score histograms and running base rate."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F64, I64, Bool, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, store

# The state of add_running_rate() holds five averages. Each starts with its weight, which these fields follow.
_LABEL_SUM = 1
_OFFSET = 2  # from the mean of all labels
_PRODUCTS = 3  # the sum of offset * (label - mean)
_SQUARES = 4  # the sum of offset^2
_FIELDS = 5
# The positions of the slowest moving average, and of the average of all labels.
_SLOWEST = 3 * _FIELDS
_OVERALL = 4 * _FIELDS
_OVERALL_SUM = _OVERALL + _LABEL_SUM
_STATE_WIDTH = 5 * _FIELDS

# The slope follows the last 4,000 examples.
_SLOPE_DECAY = 0.99975
# A slope below 1 keeps a run of equal labels from moving the baseline to 0 or 1.
_MOST_BINARY_SLOPE = 0.98

# The indices of the `sums` of add_running_rate(). worker.metrics.running_rate._Sums has the same order.
(
    _EXAMPLES,
    _WEIGHT,
    _SQUARED_WEIGHTS,
    _BASELINE_LOSS,
    _MODEL_LOSS,
    _SQUARED_GAINS,
    _BASELINE_ERROR,
    _MEAN_ERROR,
) = range(8)


@kernel
def add_scores(
    logits: F64,
    labels: Bool,
    rows: I64,
    weights: I64,
    unit: float,
    weight_unit: float,
    limit: float,
    n_bins: Int,
    examples: I64,
    losses: I64,
    predictions: I64,
    histogram: I64,
    weighted: I64,
) -> None:
    """Add examples to the running sums for log loss, calibration and AUC of each group of examples.

    logits: float64[n], within +-limit.
    rows: int64[n], each example's group. If it is empty, all examples are in group 0.
    weights: int64[n] in units of 1 / weight_unit, or empty if the examples are unweighted.
    examples: int64[n_rows], the number of examples in each group.
    losses, predictions: int64[n_rows], sums in units of 1 / unit. A weighted example adds only its fractional parts.
    histogram: int64[n_rows * 2 * n_bins], the counts or weights by group, label and bin of the logit.
    weighted: int64[3 * n_rows], used only with weights. Its three sections sum the integer parts of the losses, the
        integer parts of the predictions, and the number of positives.
    """
    bins_per_logit = n_bins / (2.0 * limit)
    n_rows = examples.shape[0]
    units_per_one = np.int64(unit)
    for i in range(logits.shape[0]):
        row = load(rows, i) if rows.shape[0] > 0 else np.int64(0)
        logit = load(logits, i)
        positive = labels[i]

        # exp(-|z|) gives both loss and probability: log(1 + exp(z)) = max(z, 0) + log1p(exp(-|z|)).
        small = math.exp(-abs(logit))
        wrong_logit = -logit if positive else logit
        loss = max(wrong_logit, 0.0) + math.log1p(small)
        probability = (1.0 if logit >= 0.0 else small) / (1.0 + small)

        score_bin = min(np.int64((logit + limit) * bins_per_logit), n_bins - 1)
        cell = 2 * row * n_bins + score_bin
        if positive:
            cell += n_bins

        # Fixed-point sums do not depend on the order of the examples.
        loss_units = np.int64(np.rint(loss * unit))
        prediction_units = np.int64(np.rint(probability * unit))
        count = np.int64(1)
        if weights.shape[0] > 0:
            count = load(weights, i)
            weight = count / weight_unit
            loss_units = np.int64(np.rint(loss_units * weight))
            prediction_units = np.int64(np.rint(prediction_units * weight))
            store(weighted, row, load(weighted, row) + loss_units // units_per_one)
            predictions_at = n_rows + row
            whole_prediction = prediction_units // units_per_one
            store(weighted, predictions_at, load(weighted, predictions_at) + whole_prediction)
            positives_at = predictions_at + n_rows
            store(weighted, positives_at, load(weighted, positives_at) + np.int64(positive))
            loss_units = loss_units % units_per_one
            prediction_units = prediction_units % units_per_one

        store(examples, row, load(examples, row) + 1)
        store(losses, row, load(losses, row) + loss_units)
        store(predictions, row, load(predictions, row) + prediction_units)
        store(histogram, cell, load(histogram, cell) + count)


@kernel
def add_running_rate(
    predictions: F64, labels: F64, weights: F64, slates: I64, binary: Int, state: F64, sums: F64
) -> None:
    """Predict each label from the labels of earlier slates, and compare the model's loss with that baseline's.

    A moving average's *offset* is its distance from the mean of all labels. Its *slope* is the share of that offset
    that later labels have kept, by least squares. The baseline is mean + slope * offset, for the best of four averages.

    slates: int64[n], each example's slate number. The baseline changes only where that number changes.
    binary: Nonzero if the labels are 0 or 1.
    state: float64[25], with _FIELDS values for each of the horizons 1, 8, 64, 512 and infinity. `k` is the index of an
        average's first value, its weight.
    sums: float64[8], the running sums of the comparison.
    """
    mean = baseline = 0.0
    for i in range(labels.shape[0]):
        label = labels[i]
        weight = weights[i]

        # At each new slate, choose the average that saves the most squared error: slope * products.
        if i == 0 or slates[i] != slates[i - 1]:
            mean = baseline = (
                state[_OVERALL_SUM] / state[_OVERALL] if state[_OVERALL] > 0 else label
            )
            best_saving = 0.0
            for k in range(0, _OVERALL, _FIELDS):
                state[k + _OFFSET] = (
                    state[k + _LABEL_SUM] / state[k] - mean if state[k] > 0 else 0.0
                )
                slope = min(
                    state[k + _PRODUCTS] / (state[k + _SQUARES] + 1e-300),
                    _MOST_BINARY_SLOPE if binary else 1.0,
                )
                if slope > 0 and slope * state[k + _PRODUCTS] > best_saving:
                    best_saving = slope * state[k + _PRODUCTS]
                    baseline = mean + slope * state[k + _OFFSET]

        # The loss is the squared error, or the log loss for binary labels.
        error = (label - baseline) ** 2
        baseline_loss = error
        model_loss = (label - predictions[i]) ** 2
        if binary:
            # Half a positive and half a negative example keep the baseline away from 0 and 1.
            smoothed = (baseline * sums[_EXAMPLES] + 0.5) / (sums[_EXAMPLES] + 1)
            baseline_loss = -math.log(smoothed if label else 1 - smoothed)
            model_loss = -math.log(max(predictions[i] if label else 1 - predictions[i], 1e-7))

        # Update the averages, which forget at the rates 1, 1/8, 1/64, 1/512 and 0.
        rate = 1.0
        for k in range(0, _STATE_WIDTH, _FIELDS):
            state[k] = state[k] * (1 - rate) + weight
            state[k + _LABEL_SUM] = state[k + _LABEL_SUM] * (1 - rate) + weight * label
            state[k + _PRODUCTS] = state[k + _PRODUCTS] * _SLOPE_DECAY + (
                weight * state[k + _OFFSET] * (label - mean)
            )
            state[k + _SQUARES] = (
                state[k + _SQUARES] * _SLOPE_DECAY + weight * state[k + _OFFSET] ** 2
            )
            rate = rate / 8 if k < _SLOWEST else 0.0

        gain = baseline_loss - model_loss
        sums[_EXAMPLES] += 1
        sums[_WEIGHT] += weight
        sums[_SQUARED_WEIGHTS] += weight * weight
        sums[_BASELINE_LOSS] += weight * baseline_loss
        sums[_MODEL_LOSS] += weight * model_loss
        sums[_SQUARED_GAINS] += (weight * gain) ** 2
        sums[_BASELINE_ERROR] += weight * error
        sums[_MEAN_ERROR] += weight * (label - mean) ** 2
