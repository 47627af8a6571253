"""The metrics that anomaly detection monitors for each label, with their standard errors.

Each metric has a *kind*, which window_metrics.py describes and gives its thresholds.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.worker.guard.observation import ScoreTotals

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.worker.guard.observation import LabelTotals, Observation, ObservedLabel

# With fewer labels of either class, a window's loss is too noisy.
_LEAST_LABELS = 5.0
# Few of a window's examples may have a label. Its values are judged from this number on.
_LEAST_LABELED = 30.0
# Few of a window's examples may have a served prediction, or any prediction. Such a subset is judged from this size on.
_LEAST_SCORED = 100.0


class Estimate(NamedTuple):
    """A metric's value, which is NaN if unknown, and its standard error."""

    value: float = math.nan
    noise: float = math.nan


class _Fit(NamedTuple):
    """The quality of a label's predictions.

    entropy: The mean loss divided by that of the best constant.
    calibration: log(sum of predictions / sum of labels).
    ranking: The correlation of predictions and labels if that is negative, and 0 otherwise.
    """

    entropy: Estimate = Estimate()
    calibration: Estimate = Estimate()
    ranking: Estimate = Estimate()


def label_kinds(label: ObservedLabel) -> tuple[str, ...]:
    """Return the kinds of a label's metrics, in the order of measure_label()."""
    rate = "nonzero" if label.of_numbers else "label"
    calibration = "scale" if label.of_numbers else "calibration"
    at_training = ("entropy", calibration, label.order_metric or "ranking")
    served = ("served entropy", f"served {calibration}", "served ranking")
    return (rate, *at_training, *served, "labeled", "weighted", "size")


def measure_label(seen: Observation, head: int, label: ObservedLabel) -> list[Estimate]:
    """Return the metrics of the label with index `head` in one window."""
    totals = seen.label_totals(head, label)
    scores = ScoreTotals(*seen.scores[head].tolist())
    served = ScoreTotals(*seen.served[head].tolist())

    # Judge the predictions by the examples that have one, if these are all examples or enough of them.
    has_scores = scores.sample > 0 and scores.sample >= min(seen.sampled_count, _LEAST_SCORED)
    fit = _measure_fit(scores, totals, label) if has_scores else _Fit()
    served_fit = _measure_fit(served, totals, label) if served.sample >= _LEAST_SCORED else _Fit()
    if label.order_metric == "hit rate" and seen.hits[1]:
        fit = fit._replace(ranking=estimate_share(*seen.hits.tolist()))

    has_labels = totals.sample >= _LEAST_LABELED
    rate = estimate_share(totals.positives, totals.sample) if has_labels else Estimate()
    # The number of further labels follows the traffic of an earlier time, so it is no share of this window's examples.
    labeled = Estimate() if label.is_further else estimate_share(totals.sample, seen.sampled_count)
    size = Estimate()
    if label.of_numbers and totals.positives >= _LEAST_LABELED:
        size = estimate_mean(totals.positives, totals.log_sizes, totals.log_sizes_squared)
    return [rate, *fit, *served_fit, labeled, _weighted_rate(totals), size]


def estimate_share(part: float, whole: float) -> Estimate:
    """Return a fraction under the arcsine transform."""
    if whole <= 0:
        return Estimate()
    return Estimate(float(arcsine_transform(np.array(part), np.array(whole))), whole**-0.5)


def estimate_mean(n: float, total: float, squares: float) -> Estimate:
    """Return the mean of n values, given their sum and the sum of their squares."""
    if n <= 0:
        return Estimate()
    mean = total / n
    return Estimate(mean, math.sqrt(max(squares / n - mean * mean, 0.0) / n))


def arcsine_transform(part: F64, whole: F64) -> F64:
    """Apply the variance-stabilizing arcsine transform to the fractions part / whole (Anscombe 1948)."""
    share = (part + 0.375) / (whole + 0.75)
    angle: F64 = 2 * np.arcsin(np.sqrt(np.clip(share, 0.0, 1.0)))
    return angle


def _weighted_rate(totals: LabelTotals) -> Estimate:
    """Return the positives' share of the example weights, with the noise of Kish's effective sample size."""
    # The weights of an absent class are unknown, so the effective size would be too large.
    rarer_labels = min(totals.positives, totals.sample - totals.positives)
    if rarer_labels < _LEAST_LABELS or not totals.weights_squared:
        return Estimate()
    effective = totals.weights**2 / totals.weights_squared
    return estimate_share(effective * totals.weighted_positives / totals.weights, effective)


def _measure_fit(sums: ScoreTotals, totals: LabelTotals, label: ObservedLabel) -> _Fit:
    n = sums.sample
    standard_error = n**-0.5
    rate = sums.labels / n
    predicted = sums.predictions / n
    label_variance = max(sums.labels_squared / n - rate * rate, 0.0)
    covariance = sums.products / n - rate * predicted
    # An amount such as revenue is mostly 0, so its few other values determine the noise.
    nonzero_labels = n * totals.positives / max(totals.sample, n)
    rarer_labels = nonzero_labels if label.of_numbers else min(sums.labels, n - sums.labels)
    has_enough_labels = rarer_labels >= _LEAST_LABELS

    if label.order_metric:
        # The scores are not calibrated, so only the ranking is measured.
        if not has_enough_labels or not label_variance:
            return _Fit()
        # The predictions are ranks, with a variance of at most 1/12. For a binary label, the result is about
        # 2 * GAUC - 1 (Somers' D), which does not depend on the positive rate.
        deviation_product = math.sqrt(label_variance / 12)
        unit = deviation_product if label.of_numbers else label_variance / 2
        return _Fit(ranking=Estimate(covariance / unit, standard_error * deviation_product / unit))

    if label.of_numbers:
        baseline_loss = label_variance
        calibration = _numeric_calibration(sums) if has_enough_labels else Estimate()
    else:
        # Smooth the rate, because a rate that is small by chance would shrink the entropy too.
        smoothed = (sums.labels + 1) / (n + 2)
        baseline_loss = -(smoothed * math.log(smoothed) + (1 - smoothed) * math.log1p(-smoothed))
        calibration = _log_ratio(sums.predictions, sums.labels)
    if not has_enough_labels or not baseline_loss:
        return _Fit(calibration=calibration)

    loss = estimate_mean(n, sums.losses, sums.losses_squared)
    entropy = loss.value / baseline_loss
    # The rate in the denominator is noisy too.
    entropy_noise = loss.noise / baseline_loss + entropy / math.sqrt(rarer_labels)

    ranking = Estimate()
    prediction_variance = max(sums.predictions_squared / n - predicted * predicted, 0.0)
    if prediction_variance > 0 and label_variance > 0:
        correlation = covariance / math.sqrt(prediction_variance * label_variance)
        ranking = Estimate(min(correlation, 0.0), standard_error)
    return _Fit(Estimate(entropy, entropy_noise), calibration, ranking)


def _numeric_calibration(sums: ScoreTotals) -> Estimate:
    """Return the calibration of an amount. It is noisy if the mean is near 0, and unknown if the mean is negative."""
    if min(sums.labels, sums.predictions) <= 0:
        return Estimate()
    # In this unit, a sum is about as noisy as a count of positives.
    unit = max(sums.labels_squared / sums.labels, sums.predictions_squared / sums.predictions)
    return _log_ratio(sums.predictions / unit, sums.labels / unit)


def _log_ratio(predicted: float, observed: float) -> Estimate:
    """Return the smoothed logarithm of the ratio of two counts."""
    return Estimate(
        math.log((predicted + 1) / (observed + 1)), (min(predicted, observed) + 1) ** -0.5
    )
