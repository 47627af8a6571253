"""Limit numeric labels that lie far outside all others, so that no single label can damage a model (docs/design/models.md#labels).

A dense variable keeps the smallest and the largest recent labels. Their order statistics give a range that holds
nearly all labels, whatever their unit, offset or skew.

The *extremes* are the _PER_SIDE smallest and the _PER_SIDE largest labels, in ascending order. An *outlier* lies
outside of their _inlier_bounds(), and is clipped to them. A *gross* outlier lies far outside, and is skipped. The
*label statistics* are another dense variable, in which the loss keeps the count and the mean of the labels, among others.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.model import DenseShape
from trilith.ps.messages import WITH_STATE
from trilith.ps.optimizers import SampleMerger
from trilith.ps.shard.digest import EXTREMES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, Bool
    from trilith.model.batch import Batch
    from trilith.model.loss import Loss

logger = logging.getLogger(__name__)

# The variable has a row for the current period of labels and one for the previous period. A row holds the number
# of labels, the number of outliers that were skipped so far, and the sorted extremes.
SEEN, _LIMITED, _KEPT = range(3)
_PERIOD = 500_000  # in labels
_PER_SIDE = 64
# The range spans the extremes, except for the outermost ones. Each end leaves out about one in this many: at least one,
# and at most six.
_LEFT_OUT = 16
# An outlier lies more than this many widths of the range outside of it.
_WIDTHS = 2
# The range of few labels may be narrow by chance. They get a wider margin, which fails about this often.
_CHANCE = 1e-3
# Long tails have nearer outliers. One beyond this many widths of all other labels is an error, and is skipped.
_GROSS = 10
# The label statistics restart if they include a gross outlier, or any outlier among fewer labels than this.
_YOUNG = 32


@dataclass(frozen=True, slots=True)
class LabelExtremes(SampleMerger):
    """A pseudo-optimizer that keeps the extremes. A sample is one row in the variable's layout, without padding."""

    name = "label_extremes"

    def sample_row_count(self, shape: tuple[int, ...]) -> int:  # noqa: ARG002
        return 1

    def merge(self, weights: F32, _: F32, samples: F32, /) -> None:
        current = weights[0]
        if current[SEEN] >= _PERIOD:  # start a new period, in which a count of 0 means no extremes
            weights[1] = current
            current[SEEN] = 0
        extremes = _select_extremes(_stored_extremes(current), samples[0, _KEPT:])
        current[:_KEPT] += samples[0, :_KEPT]
        current[_KEPT : _KEPT + len(extremes)] = extremes


def extremes_variable_shapes(loss: Loss) -> dict[str, DenseShape]:
    """Return the shape of the variable of each numeric label."""
    shape = DenseShape((2, _KEPT + 2 * _PER_SIDE), optimizer=LabelExtremes())
    return {extremes_variable_name(label): shape for label in loss.numeric_labels}


def extremes_variable_name(label: str = "") -> str:
    return f"{EXTREMES}:{label}" if label else EXTREMES


def is_inlier_label(label: float, extremes: F32) -> bool:
    """Return whether a label needs no limit, and changes nothing in its variable except the count SEEN."""
    is_full = 2 * _PER_SIDE <= extremes.item(0, SEEN) < _PERIOD
    highest_low = extremes.item(0, _KEPT + _PER_SIDE - 1)
    lowest_high = extremes.item(0, _KEPT + _PER_SIDE)
    return is_full and highest_low <= label <= lowest_high


def prediction_range(extremes: F32, loss: Loss) -> tuple[float, float] | None:
    """Return the range beyond which a label would be an outlier, or None if too few labels are known.

    Amounts have no room below 0, so their range extends downward by the same factor as upward.
    """
    rows = [_stored_extremes(row) for row in extremes if row[SEEN]]
    if sum(map(len, rows)) < _YOUNG:
        return None

    low = min(row.item(0) for row in rows)
    high = max(row.item(-1) for row in rows)
    margin = _WIDTHS * (high - low)
    if not margin:
        return None

    upper = high + margin
    lower = low * high / upper if loss.is_of_amounts else low - margin
    return lower, upper


def neutralize_outliers(
    batch: Batch, loss: Loss, dense: Mapping[str, F32]
) -> tuple[Batch, dict[str, F32]]:
    """Replace each outlier with the nearest other label, and give a gross one no weight.

    Returns the batch for training, and the updates of dense variables.
    """
    updates: dict[str, F32] = {}
    for label in loss.numeric_labels:
        stored = dense.get(extremes_variable_name(label))
        if stored is None or batch.labels is None or not batch.size:
            continue

        # The label's name is empty unless the model has several. `values` is a view of `labels`.
        labels = batch.labels.copy()
        values = labels[:, loss.heads.index(label)] if label else labels
        is_used = ~np.isnan(values)
        if batch.weights is not None:
            is_used &= batch.weights > 0
        if not is_used.any():
            continue

        # Extra passes must not make an outlier look common.
        is_new = is_used if batch.repeats is None else is_used & ~batch.repeats
        # The bounds come from the extremes of both stored periods and of this batch together.
        old = _select_extremes(*map(_stored_extremes, stored))
        new = _select_extremes(values[is_new])
        extremes = _select_extremes(old, new)
        if not len(extremes):
            continue

        low, high = _inlier_bounds(extremes)
        margin = _GROSS * (high - low)
        is_gross = is_used & ((values < low - margin) | (values > high + margin))
        outliers = values[is_gross & is_new]
        _warn_about_outliers(outliers, int(stored[0, _LIMITED]), low, high)

        # The sample has the layout of a row: SEEN, _LIMITED, and the extremes from _KEPT on.
        sample = np.append(np.array([is_new.sum(), len(outliers)]), new)
        updates[extremes_variable_name(label)] = sample.astype(np.float32)[None]

        # A model on top of a base model has no label statistics.
        seen = stored[:, SEEN].sum()
        stats = dense.get(loss.variable)
        if stats is not None and _stats_include_outlier(stats, seen, old, low, high):
            # With several labels, the statistics restart from 0. With one, they restart from the clipped extremes.
            # A shard applies a WITH_STATE update as row 0 + row 1 * the old values, so zeros in row 1 discard those.
            restart = np.zeros((2, stats.size), np.float32)
            if not label:
                restart[0] = _label_stats(loss, extremes.clip(low, high), seen + sample[SEEN])
            updates[loss.variable + WITH_STATE] = restart

        # Clip the outliers. This and the NaN below change the batch's new labels through the view.
        batch = replace(batch, labels=labels)
        values.clip(low, high, out=values)

        # With several labels, NaN skips only this one. With a single label, the example gets the weight 0.
        if label:
            values[is_gross] = np.nan
        elif is_gross.any():
            weights = np.where(is_gross, 0, 1 if batch.weights is None else batch.weights)
            batch = replace(batch, weights=weights.astype(np.float32))
    return batch, updates


def _stats_include_outlier(stats: F32, seen: np.float32, old: F32, low: float, high: float) -> bool:
    """Return whether an earlier label passed as usual, but is an outlier by the new bounds `low` and `high`.

    seen, old: The number of earlier labels, and their sorted extremes.
    """
    exceeds_bounds = len(old) and (old[0] < low or old[-1] > high)
    if not exceeds_bounds:
        return False

    # Column 0 of the statistics is their count. Mature ones restart only for a gross outlier.
    is_mature = seen >= _YOUNG or stats[..., 0].max() >= _YOUNG
    margin = _GROSS * (high - low) if is_mature else 0.0
    accepted_low, accepted_high = _inlier_bounds(old)
    return accepted_low < low - margin or accepted_high > high + margin


def clip_outliers(labels: F32) -> F32:
    """Return the labels, limited by their own extremes. NaN stays as it is."""
    present = labels[~np.isnan(labels)]
    return labels.clip(*_inlier_bounds(_select_extremes(present))) if len(present) else labels


def gross_outlier_mask(labels: F32) -> Bool:
    """Return which of the labels lie so far outside the others that training skips them."""
    usual = clip_outliers(labels)
    is_gross: Bool = abs(labels - usual) > _GROSS * (np.fmax.reduce(usual) - np.fmin.reduce(usual))
    return is_gross


def _warn_about_outliers(outliers: F32, before: int, low: float, high: float) -> None:
    """Warn about the first outlier that is skipped, and again whenever their number gains a digit."""
    total = before + len(outliers)
    is_first = not before and total > 0
    gains_digit = len(str(total)) > len(str(before))
    if is_first or gains_digit:
        logger.warning(
            "the label %g is far outside all others, which lie between %g and %g, so training skips "
            "it (%d so far); check the label column",
            outliers[0],
            low,
            high,
            total,
        )


def _label_stats(loss: Loss, extremes: F32, count: float) -> F32:
    """Estimate the statistics of `count` labels from their sorted extremes.

    All labels that are not among the extremes count as the median. That suffices, because an outlier stays hidden only
    while most labels equal the median.
    """
    weights = np.ones_like(extremes)
    weights[len(weights) // 2] += count - len(weights)
    # The first pass finds the mean, and the second the errors of predicting it.
    first = loss.label_stats(extremes, weights, extremes, np.zeros(3, np.float32))
    logits = np.full_like(extremes, loss.base_logit(first.item(1)))
    return loss.label_stats(extremes, weights, logits, first)


def _stored_extremes(row: F32) -> F32:
    # Once more labels were seen than the row holds, the slice stops at the row's end.
    return row[_KEPT : _KEPT + int(row[SEEN])]


def _select_extremes(*labels: F32) -> F32:
    """Return the smallest and the largest labels in ascending order, or all labels if there are few."""
    ordered = np.sort(np.concatenate(labels))
    if len(ordered) <= 2 * _PER_SIDE:
        return ordered
    return np.concatenate([ordered[:_PER_SIDE], ordered[-_PER_SIDE:]])


def _inlier_bounds(extremes: F32) -> tuple[float, float]:
    """Return the smallest and the largest of the sorted labels that are no outliers."""
    values = extremes.astype(np.float64)
    # If most labels are equal, as revenue is mostly 0, only the other labels tell what is usual.
    _, copies = np.unique(values, return_counts=True)
    differing = len(values) - int(copies.max())
    if differing < 3:
        return values.item(0), values.item(-1)

    # The range runs from the rank-th smallest label to the rank-th largest.
    rank = max(differing // _LEFT_OUT, 2)
    low = values[rank - 1]
    high = values[-rank]
    # This factor is 1 / _CHANCE for three differing labels, and approaches 1 for many.
    widening = _CHANCE ** (1 / (2 - differing))
    margin = _WIDTHS * widening * (high - low)
    usual = values[(low - margin <= values) & (values <= high + margin)]
    return usual.item(0), usual.item(-1)
