"""Sample weights, read from a column, told apart from counts, and scaled to a stable unit (docs/design/models.md#weights)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.section import Text, key, section
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64
    from trilith.model.batch import Batch
    from trilith.model.features.rows import InputRows
    from trilith.model.loss import Loss

# Positive weights are clipped to this range, which leaves room in float32 for the weights of downsampling.
_RANGE = 1e-32, 1e32
_FEATURE = "weight"
_LEVELS = 2.0 ** np.arange(127, -128, -1)
# The number of recent examples, then their share at each level of weight, for negatives and for positives.
HISTOGRAM = DenseSpec("labels.weights", (1 + 2 * len(_LEVELS),), RunningMean(1 + 2 * len(_LEVELS)))
# An outlier counts at most this many times as much as the heaviest common weight of its class.
_OUTLIER = 16
# No class has a typical weight above this many units.
_HEAVIEST = 16
# Metrics sum in fixed point, which suits common weights in this range.
_FOR_METRICS = 2.0**-4, 2.0**14
LARGEST_COUNT = 2.0**24  # metrics clip larger weights (Batch.example_counts)
# Features have as many positive as negative rows in an aggregated log. Independent rows score above 0.5.
# Fewer distinct features may be balanced by chance, so their limit is lower.
_MOST_IMBALANCE, _ENOUGH_CELLS = 0.35, 20
# In a log without rows for counts of 0, the rarer outcome is lighter by this factor and these standard errors,
# and this share of its counts is 1. Without those ones, it must be much lighter.
_LIGHTER, _SIGMAS, _ONES, _MUCH_LIGHTER = 1.4, 6, 0.05, 4
_GUESSED = "the weights are integers, so a row trains as that many examples; set weight.counts: true or false"
_UNSURE = (
    "the weights are integers, but the rows do not show that they are counts, so only the ratios are used; "
    "if a row stands for that many examples, set weight.counts: true, and otherwise weight.counts: false"
)


@section
class WeightSpec:
    """The weight of each example in training and in metrics.

    Use weights for the counts of an aggregated log, to correct for sampling, or to express an example's value.
    """

    schema_name = "WeightSection"

    column: Text = key(
        "Column that holds the example weight, a finite number from 0 (ignored in training and metrics). "
        "Examples without one are quarantined.",
        "importance",
    )
    counts: bool | None = key(
        "Whether a weight of n stands for n examples, as in an aggregated log. If false, only the ratios of "
        "weights matter. null: inferred from the data (docs/reference/input-data.md#counts).",
        True,
        default=None,
    )

    def example_counts(self, batch: Batch, *, is_block: bool) -> tuple[F64 | None, str | None]:
        """Return the number of examples that each row stands for, or None for relative weights, and any warning."""
        weights = np.asarray(batch.weights, np.float64)
        first = np.atleast_2d(np.asarray(batch.labels).T)[0]
        if self.counts is not None or not (used := (weights > 0) & ~np.isnan(first)).any():
            return weights if self.counts and batch.size else None, None
        labels = first[used]
        given = weights[used]
        signs = np.where(labels == 0, -1, 1)
        # Class weights and sampling rates have few values.
        if len(np.unique(given * signs)) - len(np.unique(signs)) < np.clip(len(given) // 4, 1, 6):
            return None, None
        are_integers = given.min() < 2**24 and not (given % 1).any()
        if not np.isin(labels, (0, 1)).all():
            # Rows with continuous features are single events, unless their labels are rates.
            is_single = len(np.unique(np.nansum(batch.dense[used], axis=1))) > 0.9 * len(given)
            is_counted = are_integers and (are_rates(labels, given) or not is_single)
            return (weights, _GUESSED) if is_counted else (None, None)
        cells = np.unique(np.asarray(batch.hashes)[used], return_inverse=True)[1]
        # Only a whole block can tell the unit of fractional counts.
        if (are_integers or is_block) and is_aggregated(cells, labels, given):
            unit = 1 if are_integers else max(given.min(), given.max() / LARGEST_COUNT)
            return weights / unit, None
        return None, _UNSURE if are_integers and given.max() > 20 * given.min() else None

    def extract(self, rows: InputRows) -> F32:
        """Return the weights as float32[n]. Rows without a valid weight are rejected and get 0.

        Raises FeatureError if the column is missing.
        """
        numbers = rows.numeric_column(_FEATURE, self.column)
        bad = ~((numbers.values >= 0.0) & np.isfinite(numbers.values))
        if bad.any():
            rows.reject(numbers.missing_mask, _FEATURE, self.column, "is missing")
            rows.reject(bad, _FEATURE, self.column, "is not a finite, non-negative number")
        weights = np.clip(numbers.values, *_RANGE).astype(np.float32)
        return np.where(bad | (numbers.values == 0), np.float32(0), weights)


def are_rates(labels: F64, weights: F64) -> bool:
    """Return whether fractional labels are integers divided by their weights."""
    return bool((labels % 1).any() and abs((labels * weights + 0.5) % 1 - 0.5).mean() < 0.05)


def is_aggregated(cells: I64, labels: F64, weights: F64) -> bool:
    """Return whether rows with binary labels and positive weights count outcomes. `cells` numbers their features."""
    signs = np.where(labels == 0, -1, 1)
    sizes = np.bincount(cells)
    is_rarer = signs * (signs.sum() + 0.5) < 0
    rarer = cells[is_rarer]
    imbalance = (np.bincount(cells, signs) ** 2 / sizes)[rarer]
    evidence = np.log1p(np.bincount(cells, weights) / weights.min())[rarer]
    most = _MOST_IMBALANCE * min(len(np.unique(rarer)) / _ENOUGH_CELLS, 1) ** 2
    if imbalance @ evidence < most * evidence.sum():
        return True
    # Downsampling leaves the rarer outcome one weight, or gives the other a common factor.
    if (weights % 1).any() or len(np.unique(weights[is_rarer])) < 3:
        return False
    if np.gcd.reduce(np.minimum(weights[~is_rarer], LARGEST_COUNT).astype(np.int64)) > 1:
        return False
    # This is a regression of the log weight on the outcome, among rows with equal features.
    x, y = (own - (np.bincount(cells, own) / sizes)[cells] for own in (is_rarer, np.log(weights)))
    noise = np.sqrt((x @ x) * (y @ y) / max(len(cells) - len(sizes), 1))
    factor = _LIGHTER if (weights[is_rarer] == 1).mean() > _ONES else _MUCH_LIGHTER
    return bool(-(x @ y) > max(np.log(factor) * (x @ x), _SIGMAS * noise))


class ScaledBatch(NamedTuple):
    """A batch with its weights for training, the update of HISTOGRAM, and the unit of the weights in metrics."""

    batch: Batch
    update: Mapping[str, F32]
    metrics_unit: float = 1.0


def scale_sample_weights(batch: Batch, loss: Loss, dense: Mapping[str, F32]) -> ScaledBatch:
    """Divide a batch's weights by a power of two, and limit outliers. Weights of 0 and 1 stay as they are."""
    known = dense.get(HISTOGRAM.name)
    weights = batch.weights
    if known is None or weights is None or batch.labels is None or not weights.any():
        return ScaledBatch(batch, {})
    used = weights > 0
    classes = ((batch.labels.reshape(batch.size, -1)[:, 0] > 0) & (not loss.of_numbers)).astype(int)
    bins = len(_LEVELS) * classes[used] + 127 - np.rint(np.log2(weights[used])).astype(int)
    own = np.bincount(bins, minlength=2 * len(_LEVELS))
    counts = (own + np.rint(known[0] * known[1:])).reshape(2, -1)
    # The heaviest sqrt(n) / 2 of a class's n examples are outliers, so that they cannot silence all others.
    heavier = counts.cumsum(axis=1)
    common = _LEVELS[(heavier > np.sqrt(heavier[:, -1:]) / 2).argmax(axis=1)] * counts.any(axis=1)
    levels = np.minimum(_LEVELS, _OUTLIER * common[:, None])
    mass = (counts * levels).sum(axis=1)
    typical = (counts * levels**2).sum(axis=1) / np.maximum(mass, _LEVELS[-1])
    # This is sum(w² e²) / sum(w e²), where e is the error of predicting the base rate.
    unit = typical @ mass[::-1] / mass.sum() if mass.all() else typical.max()
    unit = 2 ** np.rint(np.log2(max(unit, typical.max() / _HEAVIEST)))
    scaled = np.minimum(weights, _OUTLIER * common[classes]) / unit
    update = {HISTOGRAM.name: np.append(len(bins), own / len(bins)).astype(np.float32)}
    metrics_unit = float(common.max() / np.clip(common.max(), *_FOR_METRICS))
    return ScaledBatch(replace(batch, weights=scaled.astype(np.float32)), update, metrics_unit)
