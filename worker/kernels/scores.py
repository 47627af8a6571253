"""A kernel that accumulates a batch's losses, predictions and score histograms in one pass."""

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
