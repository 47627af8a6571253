"""Differences between two models that saw the same examples, with confidence intervals.

The stream is cut into 33 to 64 blocks of equal length. A figure of both models is taken without one block, for each block in
turn (worker.metrics.jackknife), which says what each block adds to their difference. What both models find hard cancels out,
so far smaller differences show than the figures alone would allow.

The intervals are of this stretch of the stream; they do not know what another month brings. Examples within a block may hang
together as they like. Nothing is drawn at random.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.metrics.jackknife import margin_of, sums_without_each

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.compare.blocks import Blocks

# With fewer blocks the spread is not known well enough to say anything.
_LEAST_BLOCKS = 8


@dataclass(frozen=True, slots=True)
class Difference:
    """How much more one model's figure is than another's. margin: on both sides; None: too little was seen to say."""

    value: float
    margin: float | None

    @property
    def is_clear(self) -> bool:
        """Whether the interval leaves out 0."""
        return self.margin is not None and abs(self.value) > self.margin


@dataclass(frozen=True, slots=True)
class Differences:
    """One model against another. None: undefined, as AUC is where labels are numbers.

    loss: log loss, or mean squared error where labels are numbers.
    """

    loss: Difference | None
    auc: Difference | None
    calibration: Difference | None


def differences(one: Blocks, other: Blocks, *, level: float) -> Differences:
    """How much more one model has than the other, over the same blocks; level: of confidence, such as 0.95."""
    figures = zip(_without_each(one), _without_each(other), strict=True)
    return Differences(*(_difference(mine, its, level) for mine, its in figures))


def loss_difference(one: Blocks, other: Blocks, *, level: float) -> Difference | None:
    """The first of differences() alone."""
    return _difference(_losses(one), _losses(other), level)


def mean_loss(blocks: Blocks) -> float:
    """Of all examples; 0 if there are none."""
    return float(blocks.losses.sum() / max(blocks.weights.sum(), 1e-300))


def auc_of(blocks: Blocks) -> float | None:
    """Of all examples; None: undefined."""
    return _finite(_aucs(blocks)[0])


def calibration_of(blocks: Blocks) -> float | None:
    """Sum of predictions over that of labels; None: undefined."""
    return _finite(_calibrations(blocks)[0])


def _difference(one: F64, other: F64, level: float) -> Difference | None:
    """one, other: float64[1 + n], a figure of all blocks, then without each of them; NaN: undefined."""
    apart = one - other
    if math.isnan(apart[0]):
        return None
    n = len(apart) - 1
    if n < _LEAST_BLOCKS or np.isnan(apart).any():
        return Difference(float(apart[0]), None)
    return Difference(float(apart[0]), margin_of(apart[1:], level=level))


def _without_each(blocks: Blocks) -> tuple[F64, F64, F64]:
    return _losses(blocks), _aucs(blocks), _calibrations(blocks)


def _losses(blocks: Blocks) -> F64:
    return _ratio(blocks.losses, blocks.weights)


def _calibrations(blocks: Blocks) -> F64:
    return _ratio(blocks.predictions, blocks.positives)


def _ratio(above: F64, below: F64) -> F64:
    """Of the sums over all blocks, then over all but each: float64[1 + n]."""
    with np.errstate(divide="ignore", invalid="ignore"):
        found: F64 = sums_without_each(above) / sums_without_each(below)
    found[~np.isfinite(found)] = np.nan
    return found


def _aucs(blocks: Blocks) -> F64:
    if blocks.histograms is None:
        return np.full(len(blocks) + 1, np.nan)
    counts = sums_without_each(blocks.histograms.astype(np.float64))
    negatives, positives = counts[:, 0], counts[:, 1]
    below = np.cumsum(negatives, axis=1) - 0.5 * negatives
    pairs = negatives.sum(axis=1) * positives.sum(axis=1)
    with np.errstate(divide="ignore", invalid="ignore"):
        found: F64 = (positives * below).sum(axis=1) / pairs
    return found


def _finite(value: float) -> float | None:
    return None if math.isnan(value) else float(value)
