"""The data and model quality metrics that anomaly detection monitors, with their standard errors.

All metrics of a window form one vector, in the order of MetricSet.names. A name is "KIND of SUBJECT", where the
subject is a column or one of several labels, or else just the kind. _REPORTED says what each kind measures. Value
counts (Observation.values) are [column, value bucket, label], with the ID columns first. The last bucket counts missing
values, and label 1 is positive. `references` stacks usual distributions of that shape, the long-term one first.
Each column of a reference sums to 1. `seen` is the Observation of one window.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.worker.guard.label_checks import (
    Estimate,
    arcsine_transform,
    estimate_mean,
    estimate_share,
    label_kinds,
    measure_label,
)
from trilith.worker.guard.observation import MISSING, ObservedColumns, WindowTotals

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import F64, I64, Bool
    from trilith.worker.guard.observation import Observation, ObservedLabel

# The kinds of metric of the served predictions.
OF_SERVED = ("served entropy", "served calibration", "served scale", "served ranking")
# If the model optimizes only an order, one of these (ObservedLabel.order_metric) takes the place of "ranking".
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
# The share of examples with a label is multiplied by this before its log odds are taken. Otherwise the log odds would be
# infinite if all examples have the label, and a few without it would be a large change.
_LABELED_SCALE = 0.8


@dataclass(frozen=True, slots=True)
class WindowMetrics:
    """A window's metric values (NaN if unknown) and their standard errors, float64[n] each.

    Fractions are stored as 2 asin(sqrt(fraction)), which makes their noise constant.
    coverage: The share of the sampled examples from which each value comes, as only some may have a label.
    """

    values: F64
    noise: F64
    coverage: F64


class _Metric(NamedTuple):
    """A monitored metric.

    kind: The kind whose thresholds apply. A metric of served predictions has those of the same metric at training time.
    column: The column that it measures, if any.
    """

    name: str
    kind: str
    column: str | None = None


class MetricSet:
    """The metrics that anomaly detection monitors, such as a column's missing rate, and their thresholds.

    least: float64[n], the smallest change that can raise an alarm.
    overdispersion: float64[n], divided by the square root of the visitor count and added to `least`.
    falls, rises: bool[n], whether a decrease or an increase can raise an alarm.
    of_counts: bool[n], whether the metric is of a statistic or pair count, which depends on earlier records.
    shows_damage: bool[n], whether a large change indicates damaged data, whoever the visitors are.
    of_fit: bool[n], whether the metric measures the model's error, which is unsteady while the model is young.
    is_rate: bool[n], whether the metric is a label's positive rate.
    may_recur: bool[n], whether real conditions that many examples share, such as the weather, can change the metric.
    """

    def __init__(self, columns: ObservedColumns) -> None:
        self.columns = columns
        metrics = _monitored_metrics(columns)
        self.names = tuple(metric.name for metric in metrics)

        # A metric's kind determines its thresholds.
        kinds = [metric.kind for metric in metrics]
        self.least: F64 = np.array([_LEAST[kind] for kind in kinds])
        self.overdispersion: F64 = np.array([_OVERDISPERSION.get(kind, 0.0) for kind in kinds])

        def of_kinds(*wanted: str) -> Bool:
            return np.array([kind in wanted for kind in kinds])

        def of_columns(wanted: Collection[str]) -> Bool:
            return np.array([metric.column in wanted for metric in metrics])

        self.falls = of_kinds(*_FALLS)
        self.rises = ~of_kinds(*_NEVER_RISES)
        self.of_fit = of_kinds("entropy", "calibration", "scale", "gradient")
        self.is_rate = of_kinds("label", "nonzero", "weighted")
        self._is_labeled = of_kinds("labeled")
        self._is_missing = of_kinds("missing")
        self._is_calibration = of_kinds("calibration", "scale")
        self._is_checked = ~of_columns(columns.unchecked)

        # The statistics and pair counts are the last `columns.counted` numeric columns.
        self.of_counts = of_columns(columns.numbers[len(columns.numbers) - columns.counted :])
        self.shows_damage = of_kinds(*_SHOWS_DAMAGE) & ~self.of_counts

        # A shifted mean or a constant value is left out, because it is the usual sign of a wrong unit or a default.
        is_numeric_distribution = of_columns(columns.numbers) & of_kinds("distribution")
        self.may_recur = self._is_missing | is_numeric_distribution

        # The positions of the mean metrics, which come last.
        self.means = slice(len(metrics) - len(columns.numbers), len(metrics))

        # The positions of the metrics that need a varying column, and of that column's "heaviest" metric.
        self._varying: I64 = np.flatnonzero(of_kinds(*_VARYING))
        places = {name: place for place, name in enumerate(self.names)}
        heaviest = [places[f"heaviest of {metrics[place].column}"] for place in self._varying]
        self._heaviest: I64 = np.array(heaviest, np.int64)

    def names_of(self, kinds: Collection[str]) -> frozenset[str]:
        """Return the names of the metrics of these kinds, for all labels and columns."""
        return frozenset(name for name in self.names if kind_of(name) in kinds)

    def current_names(self, saved: Sequence[str], first_label: str | None) -> list[str]:
        """Return the current names of saved metrics. Those that name no label belong to the first label of their time.

        first_label: The name of that label. If it was not saved, the label is assumed to be the first one still.
        """
        label = first_label or self.columns.labels[0].name
        known = set(self.names)
        labeled = {name: _metric_name(name, label) for name in saved}
        return [labeled[name] if labeled[name] in known else name for name in saved]

    def saved_positions(self, saved: Sequence[str]) -> I64 | None:
        """Return the position of each saved metric, or -1 if it is gone. Return None if the columns have changed."""

        def of_columns(names: Sequence[str]) -> list[str]:
            return [name for name in names if kind_of(name) in (*OF_IDS, *OF_NUMBERS)]

        if of_columns(saved) != of_columns(self.names):
            return None
        places = {name: place for place, name in enumerate(self.names)}
        return np.array([places.get(name, -1) for name in saved], np.int64)

    def compute(self, seen: Observation, references: F64) -> WindowMetrics:
        """Compute the monitored metrics from the summary (`seen`) of one window of training data.

        references: float64[k, columns, BUCKETS, 2], baseline distributions. Drift is measured to the nearest.
        """
        sample = max(seen.sampled_count, _TINY)
        standard_error = 1 / np.sqrt(sample)
        counts = seen.values.sum(axis=2)  # [column, bucket]
        totals = np.maximum(counts.sum(axis=1), _TINY)
        present = counts[:, :MISSING]
        largest = present.max(axis=1, initial=0.0)

        estimates: list[Estimate] = []
        label_coverage: list[float] = []
        for head, label in enumerate(self.columns.labels):
            measured = measure_label(seen, head, label)
            estimates += measured
            label_coverage += [seen.label_totals(head, label).sample / sample] * len(measured)
        estimates += self._stream_metrics(seen, references)
        stream, stream_noise = np.array(estimates).T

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

        # The order is that of `names`: the labels and the stream, OF_IDS for the ID columns, and OF_NUMBERS for the others.
        ids = len(self.columns.ids)
        of_ids = [missing[:ids], heaviest[:ids], distribution[:ids], unseen]
        of_numbers = [missing[ids:], heaviest[ids:], distribution[ids:], mean]
        values = np.concatenate([stream, *of_ids, *of_numbers])

        # All per-column metrics have the same standard error, except for the means, which come last.
        n_before_means = len(values) - len(stream) - len(mean)
        noise = np.concatenate(
            [stream_noise, np.full(n_before_means, standard_error), deviation * standard_error]
        )

        coverage = np.ones(len(values))
        coverage[: len(label_coverage)] = label_coverage
        coverage[self._is_labeled] = 1.0
        return WindowMetrics(values, noise, coverage)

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
        """Return monitored metrics on the scale for anomaly tests, where the rates of labels are in log odds."""
        scaled = values.copy()
        for places, factor in ((self.is_rate, 1.0), (self._is_labeled, _LABELED_SCALE)):
            share = factor * invert_arcsine_transform(values[..., places])
            share = np.clip(share, _LEAST_RATE, 1 - _LEAST_RATE)
            scaled[..., places] = np.log(share / (1 - share))
        return scaled

    def _stream_metrics(self, seen: Observation, references: F64) -> list[Estimate]:
        """Return the first label's association with the features, the gradient norm and the share of invalid records."""
        sums = WindowTotals(*seen.sums.tolist())
        first_label = self.columns.labels[0]
        association = Estimate()
        if sums.sample and not first_label.of_numbers:
            rate = seen.label_totals(0, first_label).positives / sums.sample
            # Only a negative correlation is anomalous, so all positive ones count as 0. The same holds for the ranking.
            correlation = min(_label_correlation(seen, rate, references), 0.0)
            association = Estimate(correlation, sums.sample**-0.5)

        gradient = estimate_mean(sums.gradients, sums.norms, sums.norms_squared)
        return [association, gradient, estimate_share(sums.rejected, seen.record_count)]


def kind_of(name: str) -> str:
    return name.partition(" of ")[0]


def _monitored_metrics(columns: ObservedColumns) -> list[_Metric]:
    """List the metrics of each label, then those of the whole stream, and then those of the columns."""
    of_labels = [
        _Metric(_metric_name(kind, label.name), _kind_at_training(kind, label))
        for label in columns.labels
        for kind in label_kinds(label)
    ]
    of_stream = [
        _Metric(_metric_name("association", columns.labels[0].name), "association"),
        _Metric("gradient", "gradient"),
        _Metric("rejected", "rejected"),
    ]
    of_columns = [
        _Metric(_metric_name(kind, column), kind, column)
        for kinds, names in ((OF_IDS, columns.ids), (OF_NUMBERS, columns.numbers))
        for kind in kinds
        for column in names
    ]
    return [*of_labels, *of_stream, *of_columns]


def _kind_at_training(kind: str, label: ObservedLabel) -> str:
    """Return the kind that measures the same at training time, if `kind` measures served predictions."""
    kind = kind.removeprefix("served ")
    return (label.order_metric or kind) if kind == "ranking" else kind


def _metric_name(kind: str, subject: str) -> str:
    return f"{kind} of {subject}" if subject else kind


def numeric_moments(seen: Observation) -> tuple[F64, F64]:
    """Return the mean and standard deviation of asinh(value) per numeric column, or NaN if it has no values."""
    has_values = (
        seen.moments[:, :1] > 0
    )  # each column's moments are a count, a sum and a sum of squares
    n, total, squares = np.where(has_values, seen.moments, np.nan).T
    mean = total / n
    return mean, np.sqrt(np.maximum(squares / n - mean * mean, 0.0))


def invert_arcsine_transform(angle: F64) -> F64:
    share: F64 = np.sin(angle / 2) ** 2
    return share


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


def label_prefix(label: str) -> str:
    """Return the start of the description of any anomaly of one of several labels."""
    return f"label {label}: "


def describe_anomaly(name: str, value: float, usual: float) -> str:
    """Describe an anomalous metric and its usual value."""
    kind, _, subject = name.partition(" of ")
    # Undo the transform under which the metric is monitored.
    if kind in _SHARES:
        value, usual = (
            float(invert_arcsine_transform(np.array(number))) for number in (value, usual)
        )
    elif kind == "mean":
        value = float(np.sinh(value))
        usual = float(np.sinh(usual))
    elif kind.removeprefix("served ") in ("calibration", "scale", "size", "gradient"):
        value = float(np.exp(value))
        usual = float(np.exp(usual))

    form = ".1%" if kind in _SHARES else ".3g"
    what = _REPORTED[kind]
    if subject:
        is_column = kind in (*OF_IDS, *OF_NUMBERS)
        what = f"{subject}: {what}" if is_column else label_prefix(subject) + what
    return f"{what} {value:{form}}, usually {usual:{form}}"


# These kinds are fractions, which are stored as angles (arcsine_transform).
_SHARES = frozenset(
    {
        "label",
        "nonzero",
        "labeled",
        "weighted",
        "rejected",
        "missing",
        "heaviest",
        "unseen",
        "hit rate",
    }
)
_REPORTED = {
    "label": "positive labels:",
    "nonzero": "labels other than 0:",
    "labeled": "examples with the label:",
    "weighted": "weighted share of positive labels:",
    "size": "typical size of the labels other than 0:",
    "scale": "ratio of mean prediction to mean label:",
    "served scale": "ratio of mean served prediction to mean label:",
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
    "missing": "missing values:",
    "heaviest": "examples with the most frequent value:",
    "distribution": "divergence from its usual distribution, in bits:",
    "unseen": "IDs never seen before:",
    "mean": "typical value:",
    "examples": "examples in a window:",
}
# These kinds also depend on the model, so they may stay anomalous after the data has recovered.
OF_MODEL = frozenset(
    {"entropy", "calibration", "scale", "ranking", "gradient", *OF_SERVED, *_OF_ORDER}
)

# The smallest change that can raise an alarm: in angles for fractions, bits for distributions, standard
# deviations for means, and logarithms for ratios.
_LEAST = {
    "label": 1.0,
    "nonzero": 1.0,
    "labeled": 1.0,
    "weighted": 1.0,
    "size": 1.0,
    "scale": 0.7,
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
    "nonzero": 2.0,
    "labeled": 2.0,
    "weighted": 2.0,
    "size": 2.0,
    "missing": 2.0,
    "heaviest": 3.0,
    "distribution": 1.5,
    "unseen": 3.0,
    "mean": 2.0,
}
_VARYING = frozenset({"heaviest", "distribution", "unseen", "mean"})
_FALLS = frozenset(
    {
        "label",
        "nonzero",
        "labeled",
        "weighted",
        "size",
        "calibration",
        "scale",
        "ranking",
        "association",
        "mean",
        *_OF_ORDER,
    }
)
_SHOWS_DAMAGE = ("label", "ranking", "association", "rejected", "missing")
_NEVER_RISES = frozenset({"labeled", "ranking", "association", *_OF_ORDER})
