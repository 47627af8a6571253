"""The data and model quality metrics that anomaly detection monitors, with their standard errors.

All metrics of a window form one vector, in the order of MetricSet.names. _REPORTED says what each kind measures. Value
counts (Observation.values) are [column, value bucket, label], with the ID columns first. The last bucket counts missing
values, and label 1 is positive. `references` stacks usual distributions of that shape, the long-term one first.
Each column of a reference sums to 1. `seen` is the Observation of one window.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.guard.observation import LABEL_SUMS, MISSING, ObservedColumns, WindowTotals

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, Bool
    from trilith.worker.guard.observation import Observation

# The metrics of the whole stream. The per-column metrics follow them.
OF_SERVED = ("served entropy", "served calibration", "served ranking")
STREAM = (
    "label",
    "entropy",
    "calibration",
    "ranking",
    "association",
    "gradient",
    "rejected",
    *OF_SERVED,
)
LABEL, ENTROPY, CALIBRATION, RANKING, ASSOCIATION, GRADIENT, REJECTED = range(7)
# If the model optimizes only an order, one of these (ObservedColumns.order_metric) takes the place of "ranking".
_OF_ORDER = ("rank correlation", "hit rate")
# The kinds of metric of each ID column and of each numeric column. "heaviest" is the share of the fullest bucket.
OF_IDS = ("missing", "heaviest", "distribution", "unseen")
OF_NUMBERS = ("missing", "heaviest", "distribution", "mean")

# A column that is nearly constant within a window (the hour, a campaign) says nothing about data quality. A column
# is varied if its "heaviest" share is usually below this limit.
_VARIED = 0.9
# This lower bound keeps divisors and the arguments of logarithms above 0.
_TINY = 1e-12
# The positive rate is kept this far from 0 and 1, so that its log odds are finite.
_LEAST_RATE = 1e-6
# With fewer labels of either class, a window's loss is too noisy.
_LEAST_LABELS = 5.0
# Few of a window's examples may have a served prediction, or any prediction. Such a subset is judged from this size on.
_LEAST_SERVED = 100.0


@dataclass(frozen=True, slots=True)
class WindowMetrics:
    """A window's metric values (NaN if unknown) and their standard errors, float64[n] each.

    Fractions are stored as 2 asin(sqrt(fraction)), which makes their noise constant.
    """

    values: F64
    noise: F64


class MetricSet:
    """The metrics that anomaly detection monitors, such as a column's missing rate, and their thresholds.

    least: float64[n], the smallest change that can raise an alarm.
    overdispersion: float64[n], divided by the square root of the visitor count and added to `least`.
    falls, rises: bool[n], whether a decrease or an increase can raise an alarm.
    of_counts: bool[n], whether the metric is of a statistic or pair count, which depends on earlier records.
    shows_damage: bool[n], whether a large change indicates damaged data, whoever the visitors are.
    of_fit: bool[n], whether the metric measures the model's error, which is unsteady while the model is young.
    may_recur: bool[n], whether real conditions that many examples share, such as the weather, can change the metric.
    """

    def __init__(self, columns: ObservedColumns) -> None:
        self.columns = columns

        # Each metric has a kind, which determines its thresholds.
        stream_names = [*STREAM]
        kinds = [name.removeprefix("served ") for name in STREAM]
        if columns.order_metric:
            stream_names[RANKING] = columns.order_metric
            kinds[RANKING] = kinds[STREAM.index("served ranking")] = columns.order_metric
        per_column = [(kind, column) for kind in OF_IDS for column in columns.ids]
        per_column += [(kind, column) for kind in OF_NUMBERS for column in columns.numbers]
        kinds += [kind for kind, _ in per_column]
        column_of = [None] * len(STREAM) + [column for _, column in per_column]
        self.names = (*stream_names, *(f"{kind} of {column}" for kind, column in per_column))

        self.least: F64 = np.array([_LEAST[kind] for kind in kinds])
        self.overdispersion: F64 = np.array([_OVERDISPERSION.get(kind, 0.0) for kind in kinds])
        self.falls: Bool = np.array([kind in _FALLS for kind in kinds])
        self.rises: Bool = np.array([kind not in _NEVER_RISES for kind in kinds])
        # The statistics and pair counts are the last `columns.counted` numeric columns.
        count_columns = columns.numbers[len(columns.numbers) - columns.counted :]
        self.of_counts: Bool = np.array([column in count_columns for column in column_of])
        self.shows_damage: Bool = np.isin(kinds, _SHOWS_DAMAGE) & ~self.of_counts
        self.of_fit: Bool = np.isin(kinds, ("entropy", "calibration", "gradient"))
        self._is_missing: Bool = np.array(kinds) == "missing"
        # A shifted mean or a constant value is left out, because it is the usual sign of a wrong unit or a default.
        is_numeric = np.array([column in columns.numbers for column in column_of])
        self.may_recur: Bool = self._is_missing | (is_numeric & (np.array(kinds) == "distribution"))
        self._is_calibration: Bool = np.array(kinds) == "calibration"
        self._is_checked: Bool = np.array([column not in columns.unchecked for column in column_of])

        # The positions of the mean metrics, which come last.
        self.means = slice(len(kinds) - len(columns.numbers), len(kinds))
        places = {name: place for place, name in enumerate(self.names)}
        # The metrics that need a varying column, and the position of that column's most-frequent-value
        # metric.
        self._varying: I64 = np.flatnonzero([kind in _VARYING for kind in kinds])
        self._heaviest: I64 = np.array(
            [places[f"heaviest of {column_of[index]}"] for index in self._varying],
            np.int64,
        )

    def compute(self, seen: Observation, references: F64) -> WindowMetrics:
        """Compute the monitored metrics from the summary (`seen`) of one window of training data.

        references: float64[k, columns, BUCKETS, 2], baseline distributions. Drift is measured to the nearest.
        """
        sums = WindowTotals(*seen.sums.tolist())
        sample = max(seen.sampled_count, _TINY)
        standard_error = 1 / np.sqrt(sample)
        counts = seen.values.sum(axis=2)  # [column, bucket]
        totals = np.maximum(counts.sum(axis=1), _TINY)
        present = counts[:, :MISSING]
        largest = present.max(axis=1, initial=0.0)
        stream, stream_noise = self._stream_metrics(seen, sums, references)

        # These three metrics have one entry per column.
        missing = arcsine_transform(counts[:, MISSING], totals)
        heaviest = arcsine_transform(largest, totals)
        divergence = _js_divergence(counts / totals[:, None], references)
        distribution = divergence - _divergence_bias(present, totals)

        # `unseen` has one entry per ID column, and `mean` one per numeric column.
        looked_up_ids = seen.unseen[:, 0]
        new_ids = seen.unseen[:, 1]
        unseen = arcsine_transform(new_ids, np.maximum(looked_up_ids, _TINY))
        unseen[looked_up_ids == 0] = np.nan
        mean, deviation = numeric_moments(seen)

        # The order is that of `names`: the stream, OF_IDS for the ID columns, and OF_NUMBERS for the others.
        ids = len(self.columns.ids)
        of_ids = [missing[:ids], heaviest[:ids], distribution[:ids], unseen]
        of_numbers = [missing[ids:], heaviest[ids:], distribution[ids:], mean]
        values = np.concatenate([stream, *of_ids, *of_numbers])

        # All per-column metrics have the same standard error, except for the means, which come last.
        n_before_means = len(values) - len(stream) - len(mean)
        noise = np.concatenate(
            [stream_noise, np.full(n_before_means, standard_error), deviation * standard_error]
        )
        return WindowMetrics(values, noise)

    def metrics_to_check_mask(self, usual: F64) -> Bool:
        """Return a mask of the metrics to check. Some metrics are skipped for nearly constant columns."""
        is_informative = np.ones(len(self.names), np.bool_)
        is_informative[self._varying] = invert_arcsine_transform(usual[self._heaviest]) < _VARIED
        return is_informative & self._is_checked

    def lost_columns_mask(self, values: F64) -> Bool:
        """Return a mask of the missing-value rates that show a column to be almost entirely missing."""
        return self._is_missing & (invert_arcsine_transform(values) >= _VARIED)

    def nearest_normal(self, values: F64, usual: F64) -> F64:
        """Return the baselines for `values`. Any calibration between the usual and a perfect one is normal."""
        # Calibration is the logarithm of a ratio, so 0 is perfect.
        improved = np.clip(values, np.minimum(usual, 0.0), np.maximum(usual, 0.0))
        return np.where(self._is_calibration, improved, usual)

    def to_test_scale(self, values: F64) -> F64:
        """Return monitored metrics on the scale for anomaly tests, where the positive rate is in log odds."""
        scaled = values.copy()
        share = np.clip(invert_arcsine_transform(values[..., LABEL]), _LEAST_RATE, 1 - _LEAST_RATE)
        scaled[..., LABEL] = np.log(share / (1 - share))
        return scaled

    def _stream_metrics(
        self, seen: Observation, sums: WindowTotals, references: F64
    ) -> tuple[F64, F64]:
        """Return the values of the metrics in STREAM, which are NaN if unknown, and their standard errors."""
        n = max(sums.sample, _TINY)
        values = np.full(len(STREAM), np.nan)
        noise = np.full(len(STREAM), 1 / np.sqrt(n))

        records = sums.examples + sums.rejected
        values[REJECTED] = arcsine_transform(np.array(sums.rejected), np.array(max(records, _TINY)))
        noise[REJECTED] = 1 / np.sqrt(max(records, 1.0))
        if sums.gradients:
            values[GRADIENT] = sums.norms / sums.gradients
            deviation = _standard_deviation(sums.gradients, sums.norms, sums.norms_squared)
            noise[GRADIENT] = deviation / np.sqrt(sums.gradients)

        if not self.columns.of_numbers:
            values[LABEL] = arcsine_transform(np.array(sums.labels), np.array(n))
            # Only a negative correlation is anomalous, so all positive ones count as 0. The same holds for the ranking.
            values[ASSOCIATION] = min(_label_correlation(seen, sums.labels / n, references), 0.0)

        # Judge the predictions by the examples that have one, if these are all examples or enough of them.
        of_predictions = slice(ENTROPY, RANKING + 1)
        sample, labels, squares = (seen.sums[LABEL_SUMS] - seen.unscored).tolist()
        scored = sums._replace(sample=sample, labels=labels, labels_squared=squares)
        if scored.sample >= min(sums.sample, _LEAST_SERVED):
            values[of_predictions], noise[of_predictions] = self._prediction_metrics(scored)

        # `seen.served` lacks the first two fields, `examples` and `rejected`.
        served = WindowTotals(0.0, 0.0, *seen.served.tolist())
        if served.sample >= _LEAST_SERVED:
            of_served = slice(-len(OF_SERVED), None)
            values[of_served], noise[of_served] = self._prediction_metrics(served)

        hits, requests = seen.hits
        if self.columns.order_metric == "hit rate" and requests:
            values[RANKING] = arcsine_transform(hits, requests)
            noise[RANKING] = requests**-0.5
        return values, noise

    def _prediction_metrics(self, sums: WindowTotals) -> tuple[F64, F64]:
        """Return the entropy, calibration and ranking metrics, and their standard errors. Unknown metrics are NaN.

        The entropy is the mean loss divided by that of the best constant. The calibration is log(predicted positives /
        positives). The ranking is the correlation of predictions and labels if that is negative, and 0 otherwise.
        """
        n = max(sums.sample, _TINY)
        standard_error = 1 / np.sqrt(n)
        rate = sums.labels / n
        predicted = sums.predictions / n
        label_variance = max(sums.labels_squared / n - rate * rate, 0.0)
        covariance = sums.products / n - rate * predicted
        rarer_labels = n if self.columns.of_numbers else min(sums.labels, n - sums.labels)

        if self.columns.order_metric:
            # The scores are not calibrated, so only the ranking is measured.
            ranking = np.nan
            if rarer_labels >= _LEAST_LABELS and label_variance > 0:
                # The predictions are ranks, with a variance of at most 1/12. For a binary label, the result is about
                # 2 * GAUC - 1 (Somers' D), which does not depend on the positive rate.
                deviation_product = np.sqrt(label_variance / 12)
                unit = deviation_product if self.columns.of_numbers else label_variance / 2
                ranking = covariance / unit
                standard_error *= deviation_product / unit
            return np.array([np.nan, np.nan, ranking]), np.full(3, standard_error)

        entropy = calibration = ranking = np.nan
        entropy_noise = calibration_noise = standard_error

        if self.columns.of_numbers:
            baseline_loss = label_variance
        else:
            # Smooth the rate, because a rate that is small by chance would shrink the entropy too.
            smoothed = (sums.labels + 1) / (n + 2)
            baseline_loss = -(smoothed * np.log(smoothed) + (1 - smoothed) * np.log1p(-smoothed))
            calibration = np.log((sums.predictions + 1) / (sums.labels + 1))
            calibration_noise = 1 / np.sqrt(min(sums.labels, sums.predictions) + 1)

        if rarer_labels >= _LEAST_LABELS and baseline_loss > 0:
            entropy = sums.losses / n / baseline_loss
            loss_noise = (
                _standard_deviation(n, sums.losses, sums.losses_squared)
                * standard_error
                / baseline_loss
            )
            # The rate in the denominator is noisy too.
            entropy_noise = loss_noise + entropy / np.sqrt(rarer_labels)
            prediction_variance = max(sums.predictions_squared / n - predicted * predicted, 0.0)
            if prediction_variance > 0 and label_variance > 0:
                ranking = min(covariance / np.sqrt(prediction_variance * label_variance), 0.0)
        values = np.array([entropy, calibration, ranking])
        return values, np.array([entropy_noise, calibration_noise, standard_error])


def numeric_moments(seen: Observation) -> tuple[F64, F64]:
    """Return the mean and standard deviation of asinh(value) per numeric column, or NaN if it has no values."""
    has_values = (
        seen.moments[:, :1] > 0
    )  # each column's moments are a count, a sum and a sum of squares
    n, total, squares = np.where(has_values, seen.moments, np.nan).T
    mean = total / n
    return mean, np.sqrt(np.maximum(squares / n - mean * mean, 0.0))


def arcsine_transform(part: F64, whole: F64) -> F64:
    """Apply the variance-stabilizing arcsine transform to the fractions part / whole (Anscombe 1948)."""
    share = (part + 0.375) / (whole + 0.75)
    angle: F64 = 2 * np.arcsin(np.sqrt(np.clip(share, 0.0, 1.0)))
    return angle


def invert_arcsine_transform(angle: F64) -> F64:
    share: F64 = np.sin(angle / 2) ** 2
    return share


def _standard_deviation(n: float, total: float, squares: float) -> float:
    return float(np.sqrt(max(squares / n - (total / n) ** 2, 0.0)))


def _js_divergence(shares: F64, references: F64) -> F64:
    """Return each column's Jensen-Shannon divergence from its nearest reference, in bits."""
    if not len(references):
        return np.full(len(shares), np.nan)
    usual = references.sum(axis=3)  # [reference, column, bucket]
    middle = np.maximum((shares + usual) / 2, _TINY)
    bits = shares * np.log2(np.maximum(shares, _TINY) / middle)
    bits = bits + usual * np.log2(np.maximum(usual, _TINY) / middle)
    divergence: F64 = bits.sum(axis=2).min(axis=0) / 2
    return divergence


def _divergence_bias(present: F64, totals: F64) -> F64:
    """Return the divergence that sampling alone causes, which grows with the number of filled buckets."""
    filled = (present > 0).sum(axis=1)
    # For close distributions, the divergence in nats is about chi-squared / (8 n). Each bucket adds about 1 to
    # chi-squared.
    bias: F64 = filled / (8 * np.log(2) * totals)
    return bias


def _label_correlation(seen: Observation, rate: float, references: F64) -> float:
    """Return how well labels correlate with the usual positive rates of their feature values.

    Flipped labels make this negative. The model's own metrics miss them, because it learns the flip.
    """
    if not len(references) or not 0 < rate < 1:
        return np.nan

    usual = references[0]
    bucket_share = usual.sum(axis=2)
    overall_rate = usual[..., 1].sum(axis=1, keepdims=True)
    # A bucket's effect is its usual positive rate minus the overall rate, as [column, bucket].
    weighted_effect = usual[..., 1] - bucket_share * overall_rate
    with np.errstate(invalid="ignore", divide="ignore"):
        effect = np.where(bucket_share > 0, weighted_effect / bucket_share, 0.0)

    counts = seen.values.sum(axis=2)
    # This is Pearson's correlation over all (column, example) pairs, between the bucket's effect and the label.
    covariance = (effect * (seen.values[..., 1] - counts * rate)).sum()
    variance_product = (counts * effect**2).sum() * len(effect) * rate * (1 - rate)
    return float(covariance / np.sqrt(max(variance_product * seen.sampled_count, _TINY)))


def describe_anomaly(name: str, value: float, usual: float) -> str:
    """Describe an anomalous metric and its usual value."""
    kind, _, column = name.partition(" of ")
    # Undo the transform under which the metric is monitored.
    if kind in _SHARES:
        value, usual = (
            float(invert_arcsine_transform(np.array(number))) for number in (value, usual)
        )
    elif kind == "mean":
        value = float(np.sinh(value))
        usual = float(np.sinh(usual))
    elif kind in ("calibration", "served calibration", "gradient"):
        value = float(np.exp(value))
        usual = float(np.exp(usual))

    form = ".1%" if kind in _SHARES else ".3g"
    what = _REPORTED[kind].format(column)
    return f"{what} {value:{form}}, usually {usual:{form}}"


# These kinds are fractions, which are stored as angles (arcsine_transform).
_SHARES = frozenset({"label", "rejected", "missing", "heaviest", "unseen", "hit rate"})
_REPORTED = {
    "label": "positive labels:",
    "entropy": "normalized entropy of the predictions:",
    "calibration": "ratio of predicted to observed positives:",
    "ranking": "correlation of predictions and labels:",
    "rank correlation": "rank correlation of scores and labels:",
    "hit rate": "hit rate of the recommendations:",
    "served entropy": "normalized entropy of the served predictions:",
    "served calibration": "ratio of served predictions to observed positives:",
    "served ranking": "correlation of served predictions and labels:",
    "association": "correlation of labels with their usual feature values:",
    "gradient": "norm of the gradient:",
    "rejected": "invalid records:",
    "missing": "{}: missing values:",
    "heaviest": "{}: examples with the most frequent value:",
    "distribution": "{}: divergence from its usual distribution, in bits:",
    "unseen": "{}: IDs never seen before:",
    "mean": "{}: typical value:",
    "examples": "examples in a window:",
}
# These metrics also depend on the model, so they may stay anomalous after the data has recovered.
OF_MODEL = frozenset({"entropy", "calibration", "ranking", "gradient", *OF_SERVED, *_OF_ORDER})

# The smallest change that can raise an alarm: in angles for fractions, bits for distributions, standard
# deviations for means, and logarithms for ratios.
_LEAST = {
    "label": 1.0,
    "entropy": 0.15,
    "calibration": 0.7,
    "ranking": 0.05,
    "rank correlation": 0.15,
    "hit rate": 0.2,
    "association": 0.02,
    "gradient": 1.6,
    "rejected": 0.5,
    "missing": 0.5,
    "heaviest": 1.0,
    "distribution": 0.25,
    "unseen": 0.7,
    "mean": 0.75,
}
# MetricSet describes this table, and the masks that it builds from the sets below.
_OVERDISPERSION = {
    "label": 2.0,
    "missing": 2.0,
    "heaviest": 3.0,
    "distribution": 1.5,
    "unseen": 3.0,
    "mean": 2.0,
}
_VARYING = frozenset({"heaviest", "distribution", "unseen", "mean"})
_FALLS = frozenset({"label", "calibration", "ranking", "association", "mean", *_OF_ORDER})
_SHOWS_DAMAGE = ("label", "ranking", "association", "rejected", "missing")
_NEVER_RISES = frozenset({"ranking", "association", *_OF_ORDER})
