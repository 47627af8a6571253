"""Sample weights, read from a column, told apart from counts, and scaled to a stable unit (docs/design/models.md#weights).

In an aggregated log, a row's weight counts the events that had its features and label. A cell is a set of rows with
equal features. A class is the negatives (0) or the positives (1), and a weight's level is the nearest power of two.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.section import Text, key, section
from trilith.model.features.rows import MISSING
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.rows import InputRows
    from trilith.model.loss import Loss

# Positive weights are clipped to this range, which leaves room in float32 for the weights of downsampling.
_RANGE = 1e-32, 1e32
_FEATURE = "weight"
# The levels of weight are the powers of two of float32, heaviest first.
_TOP_EXPONENT = 127
_LEVELS = 2.0 ** np.arange(_TOP_EXPONENT, -_TOP_EXPONENT - 1, -1)
# This variable holds the number of recent examples. Their share at each level of weight follows, first for the negatives
# and then for the positives.
HISTOGRAM = DenseSpec("labels.weights", (1 + 2 * len(_LEVELS),), RunningMean(1 + 2 * len(_LEVELS)))
# An outlier counts at most this many times as much as the heaviest common weight of its class.
_OUTLIER = 16
# No class has a typical weight above this many units.
_HEAVIEST = 16
# Metrics sum in fixed point, which suits common weights in this range.
_FOR_METRICS = 2.0**-4, 2.0**14
LARGEST_COUNT = 2.0**24  # metrics clip larger weights (Batch.example_counts)

# In an aggregated log, a cell has as many positive as negative rows, so its imbalance is 0. That of independent rows is
# above 0.5. Fewer than _ENOUGH_CELLS cells may be balanced by chance, so their limit is lower.
_MOST_IMBALANCE = 0.35
_ENOUGH_CELLS = 20
# An aggregated log may omit the rows whose count is 0. It is then recognized by its rarer outcome, whose weights must be
# lighter by the factor _LIGHTER and by _SIGMAS standard errors. If no more than the share _ONES of those weights is 1,
# the factor is _MUCH_LIGHTER instead.
_LIGHTER = 1.4
_SIGMAS = 6
_ONES = 0.05
_MUCH_LIGHTER = 4
# Class weights and sampling rates have few distinct values. Beyond one value for each class, counts must have
# _ENOUGH_VALUES more. A short batch needs only one more for every _ROWS_PER_VALUE rows.
_ENOUGH_VALUES = 6
_ROWS_PER_VALUE = 4
# If more than this share of the rows have distinct numeric features, each row is a single event.
_DISTINCT_SHARE = 0.9
# Integer weights that differ by more than this factor may be counts, and get a warning.
_WIDE_RATIO = 20
# A rate times its count is on average this near to an integer. Unrelated numbers are 0.25 away.
_RATE_TOLERANCE = 0.05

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
        """Return the number of examples that each row stands for, or None for relative weights, and any warning.

        Unless `counts` is set, weights with many distinct values are taken as counts in these cases:
        - The labels are binary, the rows look aggregated, and the weights are integers or the batch is a whole block.
        - The labels are other numbers, the weights are integers, and the rows do not look like single events.

        is_block: Whether the batch is a whole block of a partition, as worker.stream.counts reads it.
        """
        weights = np.asarray(batch.weights, np.float64)
        if self.counts is not None:
            return (weights if self.counts and batch.size else None), None

        first_labels = np.atleast_2d(np.asarray(batch.labels).T)[0]  # of [n] or [n, heads]
        is_used = (weights > 0) & ~np.isnan(first_labels)
        labels = first_labels[is_used]
        used_weights = weights[is_used]
        if not len(labels) or _has_few_values(labels, used_weights):
            return None, None

        # Beyond LARGEST_COUNT, every float32 is an integer.
        are_integers = used_weights.min() < LARGEST_COUNT and not (used_weights % 1).any()
        is_binary = np.isin(labels, (0, 1)).all()
        if not is_binary:
            # Rows with continuous features are single events, unless their labels are rates. The sum of a row's
            # numeric features stands in for the row.
            distinct_rows = len(np.unique(np.nansum(batch.dense[is_used], axis=1)))
            are_single_events = distinct_rows > _DISTINCT_SHARE * len(labels)
            are_counts = are_integers and (are_rates(labels, used_weights) or not are_single_events)
            return (weights, _GUESSED) if are_counts else (None, None)

        # Rows with equal features have equal hashes, so this gives each row the number of its cell.
        _, cells = np.unique(np.asarray(batch.hashes)[is_used], return_inverse=True)
        # The smallest of fractional counts stands for one example. Only a whole block can tell that unit.
        if (are_integers or is_block) and is_aggregated(cells, labels, used_weights):
            unit = (
                1 if are_integers else max(used_weights.min(), used_weights.max() / LARGEST_COUNT)
            )
            return weights / unit, None

        may_be_counts = are_integers and used_weights.max() > _WIDE_RATIO * used_weights.min()
        return None, (_UNSURE if may_be_counts else None)

    def extract(self, rows: InputRows) -> F32:
        """Return the weights as float32[n]. Rows without a valid weight are rejected and get 0.

        Raises FeatureError if the column is missing.
        """
        numbers = rows.numeric_column(_FEATURE, self.column)
        bad = ~((numbers.values >= 0.0) & np.isfinite(numbers.values))
        if bad.any():
            rows.reject(numbers.missing_mask, _FEATURE, self.column, MISSING)
            rows.reject(bad, _FEATURE, self.column, "is not a finite, non-negative number")
        weights = np.clip(numbers.values, *_RANGE).astype(np.float32)
        return np.where(bad | (numbers.values == 0), np.float32(0), weights)


def _has_few_values(labels: F64, weights: F64) -> bool:
    """Return whether the weights have so few distinct values that they are class weights or sampling rates."""
    signs = np.where(labels == 0, -1, 1)
    # The signs keep the weights of the two classes apart. Each class may have one value for free.
    extra_values = len(np.unique(weights * signs)) - len(np.unique(signs))
    return bool(extra_values < np.clip(len(weights) // _ROWS_PER_VALUE, 1, _ENOUGH_VALUES))


def are_rates(labels: F64, weights: F64) -> bool:
    """Return whether fractional labels are integers divided by their weights."""
    if not (labels % 1).any():
        return False
    distances_to_integers = abs((labels * weights + 0.5) % 1 - 0.5)
    return bool(distances_to_integers.mean() < _RATE_TOLERANCE)


def is_aggregated(cells: I64, labels: F64, weights: F64) -> bool:
    """Return whether rows with binary labels and positive weights count outcomes. `cells` numbers their features."""
    signs = np.where(labels == 0, -1, 1)
    rarer_sign = -1 if signs.sum() >= 0 else 1
    is_rarer = signs == rarer_sign
    if _has_balanced_cells(cells, signs, weights, is_rarer):
        return True
    if (weights % 1).any() or _looks_downsampled(weights, is_rarer):
        return False
    return _is_rarer_outcome_lighter(cells, weights, is_rarer)


def _has_balanced_cells(cells: I64, signs: I64, weights: F64, is_rarer: Bool) -> bool:
    """Return whether the cells with the rarer outcome have about as many positive as negative rows.

    A cell's imbalance is (positives - negatives)^2 / rows. Cells with more weight count more toward the mean.
    """
    rarer_cells = cells[is_rarer]
    imbalance = (np.bincount(cells, signs) ** 2 / np.bincount(cells))[rarer_cells]
    evidence = np.log1p(np.bincount(cells, weights) / weights.min())[rarer_cells]
    limit = _MOST_IMBALANCE * min(len(np.unique(rarer_cells)) / _ENOUGH_CELLS, 1) ** 2
    return bool(imbalance @ evidence < limit * evidence.sum())


def _looks_downsampled(weights: F64, is_rarer: Bool) -> bool:
    """Return whether the rarer outcome has at most two weights, or those of the other have a common factor."""
    if len(np.unique(weights[is_rarer])) < 3:
        return True
    common_weights = np.minimum(weights[~is_rarer], LARGEST_COUNT).astype(np.int64)
    return bool(np.gcd.reduce(common_weights) > 1)


def _is_rarer_outcome_lighter(cells: I64, weights: F64, is_rarer: Bool) -> bool:
    """Regress the log weight y on the outcome x within cells, and test whether the slope is clearly negative."""
    sizes = np.bincount(cells)
    log_weights = np.log(weights)
    x = is_rarer - (np.bincount(cells, is_rarer) / sizes)[cells]
    y = log_weights - (np.bincount(cells, log_weights) / sizes)[cells]

    # The slope is (x @ y) / (x @ x), and `noise` is the standard error of its numerator. The slope must be below both
    # -log(factor) and -_SIGMAS standard errors. The test is multiplied by x @ x, which may be 0.
    degrees_of_freedom = max(len(cells) - len(sizes), 1)
    noise = np.sqrt((x @ x) * (y @ y) / degrees_of_freedom)
    factor = _LIGHTER if (weights[is_rarer] == 1).mean() > _ONES else _MUCH_LIGHTER
    return bool(-(x @ y) > max(np.log(factor) * (x @ x), _SIGMAS * noise))


class ScaledBatch(NamedTuple):
    """A batch with its weights for training, the update of HISTOGRAM, and the unit of the weights in metrics."""

    batch: Batch
    update: Mapping[str, F32]
    metrics_unit: float = 1.0


def scale_sample_weights(batch: Batch, loss: Loss, dense: Mapping[str, F32]) -> ScaledBatch:
    """Divide a batch's weights by a power of two, and limit outliers. Weights of 0 and 1 stay as they are."""
    histogram = dense.get(HISTOGRAM.name)
    weights = batch.weights
    if histogram is None or weights is None or batch.labels is None or not weights.any():
        return ScaledBatch(batch, {})

    # Count the examples by class and level, as [2, levels]. Numeric labels all have the class 0.
    used = weights > 0
    classes = ((batch.labels.reshape(batch.size, -1)[:, 0] > 0) & (not loss.of_numbers)).astype(int)
    exponents = np.rint(np.log2(weights[used])).astype(int)
    level_indexes = _TOP_EXPONENT - exponents
    bins = len(_LEVELS) * classes[used] + level_indexes
    batch_counts = np.bincount(bins, minlength=2 * len(_LEVELS))
    recent_counts = np.rint(histogram[0] * histogram[1:])
    counts = (batch_counts + recent_counts).reshape(2, -1)

    common = _heaviest_common_weights(counts)
    unit = _training_unit(counts, common)

    scaled = np.minimum(weights, _OUTLIER * common[classes]) / unit
    update = {HISTOGRAM.name: np.append(len(bins), batch_counts / len(bins)).astype(np.float32)}
    metrics_unit = float(common.max() / np.clip(common.max(), *_FOR_METRICS))
    return ScaledBatch(replace(batch, weights=scaled.astype(np.float32)), update, metrics_unit)


def _heaviest_common_weights(counts: F64) -> F64:
    """Return each class's heaviest level that is no outlier, or 0 if the class has no examples.

    The heaviest sqrt(n) / 2 of a class's n examples are outliers, so that they cannot silence all others.
    """
    at_least_as_heavy = counts.cumsum(axis=1)
    outliers = np.sqrt(at_least_as_heavy[:, -1:]) / 2
    common: F64 = _LEVELS[(at_least_as_heavy > outliers).argmax(axis=1)] * counts.any(axis=1)
    return common


def _training_unit(counts: F64, common: F64) -> float:
    """Return the power of two by which the weights are divided for training.

    It is the nearest to sum(w² e²) / sum(w e²), where w is an example's limited weight and e is its error if the base
    rate is predicted. The unit is raised if a class's typical weight would exceed _HEAVIEST units.

    counts: [2, levels], the examples of each class and level. common: The result of _heaviest_common_weights().
    """
    levels = np.minimum(_LEVELS, _OUTLIER * common[:, None])
    mass = (counts * levels).sum(axis=1)
    typical = (counts * levels**2).sum(axis=1) / np.maximum(mass, _LEVELS[-1])

    # A class's error is the other class's share of the mass, so the formula reduces to this mean.
    # With each class's mass m = sum(w) and typical weight t = sum(w²) / m, it is
    #     (t0 m0 m1² + t1 m1 m0²) / (m0 m1² + m1 m0²) = (t0 m1 + t1 m0) / (m0 + m1).
    unit = typical @ mass[::-1] / mass.sum() if mass.all() else typical.max()
    return float(2 ** np.rint(np.log2(max(unit, typical.max() / _HEAVIEST))))
