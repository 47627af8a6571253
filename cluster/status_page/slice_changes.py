"""Find the slices whose recent metrics differ sharply from their earlier ones (docs/design/replicas.md#slices).

Each test allows a margin for slow drift, and any change that the rest of the traffic shares. It then measures the
remaining change by its *deviance*, which is about the square of its number of standard errors.
"""

from __future__ import annotations

import math
from collections import defaultdict
from operator import sub
from statistics import median
from typing import TYPE_CHECKING, Literal, NamedTuple

from trilith.worker.metrics.groups import OTHER

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics

    # The recent period and the earlier one.
    _Periods = tuple[PeriodMetrics, PeriodMetrics]

# The field of PeriodMetrics that has changed.
Metric = Literal["mean_label", "calibration", "auc"]

# The probability that any test of a clean job fails at a given moment is below this.
_FALSE_ALARM = 1e-4
# Daily cycles and trends may change a rate by this factor, and lower an AUC by this much.
_RATE_MARGIN = 1.5
_AUC_MARGIN = 0.05
# One visitor's examples are correlated, so their variance is assumed to be at least this many times the binomial one.
_LEAST_DISPERSION = 2.0
# A column with this many slices shows how much its slices usually vary.
_ENOUGH_SLICES = 5
# The median of the square of a standard normal variable.
_MEDIAN_DEVIANCE = 0.455
# With fewer labels of either class, an AUC is far from normally distributed.
_LEAST_LABELS = 20


class SliceChange(NamedTuple):
    """A metric of one label that has changed in one slice by more than drift and chance can explain."""

    label: str
    slice: SliceMetrics
    metric: Metric


class _Shift(NamedTuple):
    """The change of a metric, its sampling variance, and its deviance from the nearest change that is normal."""

    size: float
    variance: float
    deviance: float


class _Test(NamedTuple):
    change: SliceChange
    shift: _Shift


class _Counts(NamedTuple):
    """The numbers of events in two periods, and the exposures to which they should be proportional."""

    recent: float
    earlier: float
    recent_exposure: float
    earlier_exposure: float

    @property
    def is_valid(self) -> bool:
        return (
            min(self.recent, self.earlier) >= 0
            and min(self.recent_exposure, self.earlier_exposure) > 0
        )

    @property
    def ratio(self) -> float:
        """The recent rate divided by the earlier one. Half an event in each period keeps it finite."""
        return (
            (self.recent + 0.5)
            / (self.earlier + 0.5)
            * self.earlier_exposure
            / self.recent_exposure
        )

    def deviance(self, ratio: float) -> float:
        """Return the deviance from the hypothesis that the rate has changed by the factor `ratio`."""
        # Given the total of two Poisson counts, the first of them is binomial.
        total = self.recent + self.earlier
        share = (
            ratio * self.recent_exposure / (ratio * self.recent_exposure + self.earlier_exposure)
        )
        cells = (self.recent, total * share), (self.earlier, total * (1 - share))
        terms = (
            count * math.log(count / expected) for count, expected in cells if count and expected
        )
        return 2 * sum(terms)


def find_slice_changes(
    labels: Sequence[LabelMetrics], ranked: Collection[int] = ()
) -> list[SliceChange]:
    """Return the significant changes, the clearest first. A label has at most one in each slice.

    ranked: The indices of the labels whose scores are only ordered, and therefore have no calibration.
    """
    families: dict[tuple[str, str, Metric], list[_Test]] = defaultdict(list)
    for head, label in enumerate(labels):
        for test in _run_tests(label, is_calibrated=head not in ranked):
            families[label.label, test.change.slice.column, test.change.metric].append(test)

    # This Bonferroni limit follows from the bound exp(-z^2 / 2) on both tails of a normal variable.
    limit = 2 * math.log(max(sum(map(len, families.values())), 1) / _FALSE_ALARM)
    significant: list[tuple[float, SliceChange]] = []
    for tests in families.values():
        dispersion = _dispersion(tests)
        scored = ((test.shift.deviance / dispersion, test.change) for test in tests)
        significant += [(score, change) for score, change in scored if score > limit]

    clearest: dict[tuple[str, str, str], SliceChange] = {}
    for _, change in sorted(significant, key=lambda pair: -pair[0]):
        clearest.setdefault((change.label, change.slice.column, change.slice.value), change)
    return list(clearest.values())


def _dispersion(tests: Sequence[_Test]) -> float:
    """Return how many times the sampling variance these slices have. The medians ignore the few broken ones."""
    if len(tests) < _ENOUGH_SLICES:
        return _LEAST_DISPERSION
    shifts = [test.shift for test in tests]
    center = median(shift.size for shift in shifts)
    usual = median((shift.size - center) ** 2 / shift.variance for shift in shifts)
    return max(usual / _MEDIAN_DEVIANCE, _LEAST_DISPERSION)


def _run_tests(label: LabelMetrics, *, is_calibrated: bool) -> Iterator[_Test]:
    if label.recent is None or label.earlier is None:
        return
    stream = label.recent, label.earlier
    for part in label.slices:
        # The values that share the slice OTHER differ between the periods.
        if part.earlier is None or part.value == OTHER:
            continue
        periods = part.recent, part.earlier
        unit = max(map(_event_size, (*periods, *stream)))
        results: dict[Metric, _Shift | None] = {
            "mean_label": _test_rate(periods, stream, unit, per_prediction=False),
            "auc": _test_auc(periods, stream),
        }
        if is_calibrated:
            results["calibration"] = _test_rate(periods, stream, unit, per_prediction=True)
        for metric, shift in results.items():
            if shift is not None:
                yield _Test(SliceChange(label.label, part, metric), shift)


def _event_size(period: PeriodMetrics) -> float:
    """Return the unit in which a sum of labels is about as noisy as a count. For a binary label, it is 1."""
    if period.rmse is None:
        return 1.0
    mean = period.mean_label or 0.0
    variance = period.rmse**2 / period.relative_loss if period.relative_loss else 0.0
    return mean + variance / mean if mean > 0 else 0.0


def _count(periods: _Periods, unit: float, *, per_prediction: bool) -> _Counts | None:
    """Return the sums of the labels, exposed to the examples or the predictions. Amounts must not be negative."""
    events = []
    exposures = []
    for period in periods:
        events.append(period.examples * (period.mean_label or 0.0) / unit)
        exposure = (period.mean_prediction or 0.0) / unit if per_prediction else 1.0
        exposures.append(period.examples * exposure)
    counts = _Counts(*events, *exposures)
    return counts if counts.is_valid else None


def _test_rate(
    part: _Periods, stream: _Periods, unit: float, *, per_prediction: bool
) -> _Shift | None:
    """Test the slice's mean label, or its ratio to the mean prediction."""
    if unit <= 0:
        return None
    counts = _count(part, unit, per_prediction=per_prediction)
    total = _count(stream, unit, per_prediction=per_prediction)
    if counts is None or total is None:
        return None
    # Rounding can make the difference of equal sums negative.
    rest = _Counts(*(max(value, 0.0) for value in map(sub, total, counts, strict=True)))
    if not rest.is_valid:  # the slice is the whole stream, which the guard watches
        return None

    normal = [1.0, rest.ratio]
    if per_prediction:  # the model may become calibrated
        normal.append(counts.earlier_exposure / (counts.earlier + 0.5))
    nearest = min(max(counts.ratio, min(normal) / _RATE_MARGIN), max(normal) * _RATE_MARGIN)
    deviance = 0.0 if nearest == counts.ratio else counts.deviance(nearest)
    variance = 1 / (counts.recent + 0.5) + 1 / (counts.earlier + 0.5)
    return _Shift(math.log(counts.ratio), variance, deviance)


def _test_auc(part: _Periods, stream: _Periods) -> _Shift | None:
    """Test whether the slice's AUC has fallen."""
    change = _auc_change(part)
    shared = _auc_change(stream)
    rarer_labels = [min(period.positives, period.examples - period.positives) for period in part]
    if change is None or shared is None or min(rarer_labels) < _LEAST_LABELS:
        return None

    # The variance of an AUC is at most a quarter divided by the size of the smaller class (Birnbaum and Klose, 1957).
    variance = sum(0.25 / labels for labels in rarer_labels)
    excess = min(change - min(shared, 0.0) + _AUC_MARGIN, 0.0)
    return _Shift(change, variance, excess**2 / variance)


def _auc_change(periods: _Periods) -> float | None:
    recent, earlier = periods
    return None if recent.auc is None or earlier.auc is None else recent.auc - earlier.auc
