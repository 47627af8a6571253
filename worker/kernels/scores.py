"""Kernels that accumulate a batch's losses, score histograms and running base rate."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F64, I64, Bool, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, store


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

    logits: float64[n] within +-limit. labels: bool[n]. rows: int64[n], each example's group, or empty for 0.
    examples, losses, predictions: int64[n_rows], the last two in units of 1 / unit.
    histogram: int64[n_rows * 2 * n_bins], by group, label and bin.
    weights: int64[n] in units of 1 / weight_unit, or empty if unweighted. With weights, the histogram sums
        weights, `losses` and `predictions` get only the fractional parts, and `weighted` (int64[3 * n_rows])
        gets their integer parts and the number of positives.
    """
    scale = n_bins / (2.0 * limit)
    n_rows = examples.shape[0]
    whole = np.int64(unit)
    for i in range(logits.shape[0]):
        row = load(rows, i) if rows.shape[0] > 0 else np.int64(0)
        logit = load(logits, i)
        positive = labels[i]
        # exp(-|z|) gives both loss and probability: log(1 + exp(z)) = max(z, 0) + log1p(exp(-|z|)).
        small = math.exp(-abs(logit))
        against = -logit if positive else logit
        loss = max(against, 0.0) + math.log1p(small)
        probability = (1.0 if logit >= 0.0 else small) / (1.0 + small)
        cell = 2 * row * n_bins + min(np.int64((logit + limit) * scale), n_bins - 1)
        if positive:
            cell += n_bins
        lost = np.int64(np.rint(loss * unit))
        predicted = np.int64(np.rint(probability * unit))
        count = np.int64(1)
        if weights.shape[0] > 0:
            count = load(weights, i)
            weight = count / weight_unit
            lost = np.int64(np.rint(lost * weight))
            predicted = np.int64(np.rint(predicted * weight))
            store(weighted, row, load(weighted, row) + lost // whole)
            at = n_rows + row
            store(weighted, at, load(weighted, at) + predicted // whole)
            at += n_rows
            store(weighted, at, load(weighted, at) + np.int64(positive))
            lost, predicted = lost % whole, predicted % whole
        store(examples, row, load(examples, row) + 1)
        store(losses, row, load(losses, row) + lost)
        store(predictions, row, load(predictions, row) + predicted)
        store(histogram, cell, load(histogram, cell) + count)


@kernel
def add_running_rate(
    predictions: F64, labels: F64, weights: F64, slates: I64, binary: Int, state: F64, sums: F64
) -> None:
    """Predict each label from the labels of earlier slates, and compare the model's loss with that baseline's.

    The baseline is the mean label, moved toward the best of four moving averages by its least-squares slope.
    state: float64[25]. For the horizons 1, 8, 64, 512 and infinity, it holds the weight, the label sum, the
        offset from the mean and the slope's two sums. sums: float64[8], see worker.metrics.running_rate.
    """
    mean = baseline = 0.0
    for i in range(labels.shape[0]):
        label, weight = labels[i], weights[i]
        if i == 0 or slates[i] != slates[i - 1]:
            mean = baseline = state[21] / state[20] if state[20] > 0 else label
            best = 0.0
            for k in range(0, 20, 5):
                state[k + 2] = state[k + 1] / state[k] - mean if state[k] > 0 else 0.0
                slope = min(state[k + 3] / (state[k + 4] + 1e-300), 0.98 if binary else 1.0)
                if slope > 0 and slope * state[k + 3] > best:
                    best, baseline = slope * state[k + 3], mean + slope * state[k + 2]
        error, rate = (label - baseline) ** 2, 1.0
        loss, own = error, (label - predictions[i]) ** 2
        if binary:
            smoothed = (baseline * sums[0] + 0.5) / (sums[0] + 1)
            loss = -math.log(smoothed if label else 1 - smoothed)
            own = -math.log(max(predictions[i] if label else 1 - predictions[i], 1e-7))
        for k in range(0, 25, 5):
            state[k] = state[k] * (1 - rate) + weight
            state[k + 1] = state[k + 1] * (1 - rate) + weight * label
            # The slope follows the last 4,000 examples.
            state[k + 3] = state[k + 3] * 0.99975 + weight * state[k + 2] * (label - mean)
            state[k + 4] = state[k + 4] * 0.99975 + weight * state[k + 2] ** 2
            rate = rate / 8 if k < 15 else 0.0
        gain = loss - own
        sums[0] += 1
        sums[1] += weight
        sums[2] += weight * weight
        sums[3] += weight * loss
        sums[4] += weight * own
        sums[5] += (weight * gain) ** 2
        sums[6] += weight * error
        sums[7] += weight * (label - mean) ** 2
