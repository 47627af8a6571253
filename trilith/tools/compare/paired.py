"""Paired differences between two models on the same examples, with confidence intervals.

The stream is cut into 33 to 64 equal blocks, and a leave-one-block-out jackknife (worker.metrics.jackknife)
estimates the variance. Examples that are hard for both models cancel out, so small differences show.

The intervals are deterministic and allow any correlation within a block. They describe only this stretch of
the stream.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.metrics.jackknife import jackknife_margin, leave_one_out_sums

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.compare.blocks import LossBlocks

# With fewer blocks, the variance estimate is too unreliable.
_LEAST_BLOCKS = 8


@dataclass(frozen=True, slots=True)
class Difference:
    """One model's metric minus another's, with a two-sided margin (None if there is too little data)."""

    value: float
    margin: float | None

    @property
    def is_significant(self) -> bool:
        """Whether the confidence interval excludes 0."""
        return self.margin is not None and abs(self.value) > self.margin


@dataclass(frozen=True, slots=True)
class Differences:
    """One model's metrics minus another's. An undefined metric, such as AUC for numeric labels, is None.

    `loss` is log loss, or mean squared error for numeric labels.
    """

    loss: Difference | None
    auc: Difference | None
    calibration: Difference | None


def metric_differences(first: LossBlocks, other: LossBlocks, *, level: float) -> Differences:
    """Return `first`'s metrics minus `other`'s on the same examples, with confidence intervals at `level`."""
    metrics = _jackknife_losses, _jackknife_aucs, _jackknife_calibrations
    return Differences(
        *(_jackknife_difference(metric(first), metric(other), level) for metric in metrics)
    )


def loss_difference(first: LossBlocks, other: LossBlocks, *, level: float) -> Difference | None:
    """Return `first`'s loss minus `other`'s, with a confidence interval at `level`."""
    return _jackknife_difference(_jackknife_losses(first), _jackknife_losses(other), level)


def mean_loss(blocks: LossBlocks) -> float:
    """Return the mean loss of all examples, or 0 if there are none."""
    return float(blocks.losses.sum() / max(blocks.weights.sum(), 1e-300))


def overall_auc(blocks: LossBlocks) -> float | None:
    """Return the AUC of all examples, or None if it is undefined."""
    return _nan_to_none(_jackknife_aucs(blocks)[0])


def overall_calibration(blocks: LossBlocks) -> float | None:
    """Return the sum of predictions divided by the sum of labels, or None if it is undefined."""
    return _nan_to_none(_jackknife_calibrations(blocks)[0])


def _jackknife_difference(first: F64, other: F64, level: float) -> Difference | None:
    """Return the difference in a metric between two models, with a jackknife confidence margin.

    first, other: [1 + blocks], the metric over all blocks, and then without each block in turn.
    """
    differences = first - other
    if math.isnan(differences[0]):
        return None
    n = len(differences) - 1
    if n < _LEAST_BLOCKS or np.isnan(differences).any():
        return Difference(float(differences[0]), None)
    return Difference(float(differences[0]), jackknife_margin(differences[1:], level=level))


def _jackknife_losses(blocks: LossBlocks) -> F64:
    return _jackknife_ratios(blocks.losses, blocks.weights)


def _jackknife_calibrations(blocks: LossBlocks) -> F64:
    return _jackknife_ratios(blocks.predictions, blocks.positives)


def _jackknife_ratios(numerators: F64, denominators: F64) -> F64:
    """Return the ratio of the sums, followed by the n ratios that each omit one element (jackknife)."""
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios: F64 = leave_one_out_sums(numerators) / leave_one_out_sums(denominators)
    ratios[~np.isfinite(ratios)] = np.nan
    return ratios


def _jackknife_aucs(blocks: LossBlocks) -> F64:
    if blocks.histograms is None:
        return np.full(len(blocks) + 1, np.nan)
    counts = leave_one_out_sums(blocks.histograms.astype(np.float64))
    negatives = counts[:, 0]
    positives = counts[:, 1]

    # AUC is the share of (positive, negative) pairs in the right order. A tie in one bin counts half.
    negatives_below = np.cumsum(negatives, axis=1) - 0.5 * negatives
    pairs = negatives.sum(axis=1) * positives.sum(axis=1)
    with np.errstate(divide="ignore", invalid="ignore"):
        aucs: F64 = (positives * negatives_below).sum(axis=1) / pairs
    return aucs


def _nan_to_none(value: float) -> float | None:
    return None if math.isnan(value) else float(value)
