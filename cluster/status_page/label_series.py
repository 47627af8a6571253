"""The Prometheus samples of each label and slice."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.worker.metrics.groups import OTHER
from trilith.worker.metrics.label_metrics import printable_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics

    _Sample = tuple[dict[str, str], float | None]

_OF_SLICES = ("examples", "mean_label", "calibration", "relative_loss", "log_loss", "auc", "rmse")
_OF_LABELS = (*_OF_SLICES, "mean_prediction", "user_auc", "user_auc_error")
# If a column has more values than slices, its smallest slices come and go, and each would leave new series in
# Prometheus. Such a column exports only the slices with this many examples.
_LEAST_STEADY_EXAMPLES = 100


def label_samples(labels: Sequence[LabelMetrics]) -> Iterator[_Sample]:
    for names, period in _periods(labels):
        for metric in _OF_LABELS:
            yield {**names, "metric": metric}, getattr(period, metric)


def period_samples(labels: Sequence[LabelMetrics]) -> Iterator[_Sample]:
    for names, period in _periods(labels):
        if period.begin_us is not None and period.end_us is not None:
            yield {**names, "edge": "begin"}, period.begin_us / 1e6
            yield {**names, "edge": "end"}, period.end_us / 1e6


def slice_samples(labels: Sequence[LabelMetrics]) -> Iterator[_Sample]:
    for label in labels:
        for entry in _steady_slices(label.slices):
            names = {
                "label": label.label,
                "over": "recent",
                "column": entry.column,
                "value": printable_value(entry.value),
            }
            for metric in _OF_SLICES:
                yield {**names, "metric": metric}, getattr(entry.recent, metric)


def _periods(labels: Sequence[LabelMetrics]) -> Iterator[tuple[dict[str, str], PeriodMetrics]]:
    for label in labels:
        periods = {
            "recent": label.recent,
            "earlier": label.earlier,
            "window": label.window,
            "all": label.total,
        }
        for over, period in periods.items():
            if period is not None:
                yield {"label": label.label, "over": over}, period


def _steady_slices(slices: Sequence[SliceMetrics]) -> list[SliceMetrics]:
    crowded = {entry.column for entry in slices if entry.value == OTHER}
    return [
        entry
        for entry in slices
        if entry.column not in crowded or entry.recent.examples >= _LEAST_STEADY_EXAMPLES
    ]
