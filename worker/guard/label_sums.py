"""Sum one label's sampled values and predictions. All arrays are float64[n], and NaN is a missing value."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.guard.observation import LabelTotals, ScoreTotals

if TYPE_CHECKING:
    from trilith.base.arrays import F64

_LEAST_PROBABILITY = 1e-7


def sum_labels(labels: F64, weights: F64, *, of_numbers: bool) -> LabelTotals:
    has_label = np.isfinite(labels)
    labels = labels[has_label]
    weights = weights[has_label]

    positives = (labels != 0).astype(np.float64) if of_numbers else labels
    log_sizes = np.log(np.abs(labels[labels != 0])) if of_numbers else np.empty(0)
    return LabelTotals(
        sample=len(labels),
        positives=positives.sum(),
        log_sizes=log_sizes.sum(),
        log_sizes_squared=float(log_sizes @ log_sizes),
        weights=weights.sum(),
        weights_squared=float(weights @ weights),
        weighted_positives=float(weights @ positives),
    )


def sum_scores(labels: F64, predictions: F64, *, of_numbers: bool) -> ScoreTotals:
    is_scored = np.isfinite(labels) & np.isfinite(predictions)
    if not is_scored.any():
        return ScoreTotals()
    labels = labels[is_scored]
    predictions = predictions[is_scored]

    if of_numbers:
        losses = (predictions - labels) ** 2
    else:
        p = np.clip(predictions, _LEAST_PROBABILITY, 1 - _LEAST_PROBABILITY)
        losses = -np.log(np.where(labels > 0.5, p, 1 - p))
    return ScoreTotals(
        sample=len(labels),
        labels=labels.sum(),
        labels_squared=float(labels @ labels),
        predictions=predictions.sum(),
        predictions_squared=float(predictions @ predictions),
        products=float(labels @ predictions),
        losses=losses.sum(),
        losses_squared=float(losses @ losses),
    )
