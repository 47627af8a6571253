"""Summarize each label and slice of one model for its status, or of several models for a comparison."""

from __future__ import annotations

from dataclasses import replace
from itertools import takewhile
from typing import TYPE_CHECKING

from trilith.worker.metrics.heads import metrics_of_each_label
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.recent import RecentWindows
    from trilith.worker.metrics.summary import MetricSummary
    from trilith.worker.metrics.user_auc import UserAuc

    # The metrics of each slice, by column and value.
    _Slices = dict[tuple[str, str], PeriodMetrics]


def report_labels(metrics: ProgressiveMetrics, now_us: int) -> list[LabelMetrics]:
    """Return the metrics of each label, or nothing if no label has an example. `now_us` is the wall-clock time."""
    labels = metrics_of_each_label(metrics)
    if not any(label.totals().examples for label in labels):
        return []

    # All labels share the recent period, so a label that has stopped arriving has no recent metrics.
    numbers = {number for label in labels for number in label.recent.numbers()}
    # A record with a future date must not end the recent period. Some streams run ahead of the clock altogether.
    begun = {number for number in numbers if number * metrics.spec.window_us <= now_us}
    first_recent = max(begun or numbers, default=0) - 1
    return [_report_label(label, first_recent) for label in labels]


def _report_label(metrics: ProgressiveMetrics, first_recent: int) -> LabelMetrics:
    windows = metrics.recent
    numbers = windows.numbers()
    recent, slices = _summarize(windows, [number for number in numbers if number >= first_recent])
    earlier, earlier_slices = _summarize(
        windows, [number for number in numbers if number < first_recent]
    )

    closed = metrics.latest_window()
    window = None if closed is None else _to_period(closed.metrics, closed.begin_us, closed.end_us)
    total = metrics.totals()
    return LabelMetrics(
        label=metrics.spec.label,
        recent=recent,
        earlier=earlier,
        window=window,
        total=_with_users(_to_period(total), metrics.user_auc()) if total.examples else None,
        slices=tuple(SliceMetrics(*key, slices[key], earlier_slices.get(key)) for key in slices),
    )


def compare_labels(
    models: Mapping[str, ProgressiveMetrics], live: ProgressiveMetrics
) -> dict[str, list[LabelMetrics]]:
    """Return each model's labels and slices in the latest windows that it shares with the live model, as `recent`.

    All models that have a label are scored on the same windows, by their predictions just before training.
    """
    reports: dict[str, list[LabelMetrics]] = {name: [] for name in models}
    for live_label in metrics_of_each_label(live):
        label = live_label.spec.label
        windows = {
            name: metrics.recent_at_training()
            for name, model in models.items()
            for metrics in metrics_of_each_label(model)
            if metrics.spec.label == label and metrics.spec.window_s == live.spec.window_s
        }
        names, numbers = _find_shared_windows(windows, live_label.recent_at_training())

        for name in names:
            period, slices = _summarize(windows[name], numbers)
            listed = tuple(SliceMetrics(*key, slices[key]) for key in slices)
            reports[name].append(LabelMetrics(label, recent=period, slices=listed))
    return reports


def _find_shared_windows(
    models: Mapping[str, RecentWindows], live: RecentWindows
) -> tuple[list[str], list[int]]:
    """Return the most models that have the same examples as the live one in a window, and their latest such windows."""
    models_in = {
        number: [name for name in models if models[name].examples(number) == live.examples(number)]
        for number in reversed(live.numbers())
    }
    names = max(models_in.values(), key=len, default=[])

    # The windows must be consecutive, so that they are one period.
    latest = next((number for number in models_in if models_in[number] == names), 0)
    not_later = (number for number in models_in if number <= latest)
    return names, [*takewhile(lambda number: models_in[number] == names, not_later)]


def _summarize(
    windows: RecentWindows, numbers: Sequence[int]
) -> tuple[PeriodMetrics | None, _Slices]:
    """Return the metrics of these windows together, overall and for each slice."""
    if not numbers:
        return None, {}
    sums = windows.combine(numbers)
    begin_us = end_us = None
    if windows.spec.window_s is not None:
        begin_us = min(numbers) * windows.spec.window_us
        end_us = sums.latest_us + 1

    overall = _to_period(sums.overall.summary(), begin_us, end_us)
    slices = {
        (column, value): _to_period(summary, begin_us, end_us)
        for column, groups in sums.groups.items()
        for value, summary in groups.summaries().items()
    }
    return _with_users(overall, None if sums.users is None else sums.users.summary()), slices


def _to_period(
    summary: MetricSummary, begin_us: int | None = None, end_us: int | None = None
) -> PeriodMetrics:
    return PeriodMetrics(
        begin_us=begin_us,
        end_us=end_us,
        examples=summary.examples,
        positives=summary.positives,
        mean_label=summary.click_rate,
        mean_prediction=summary.mean_prediction,
        calibration=summary.calibration,
        relative_loss=summary.share_of_baseline,
        log_loss=summary.log_loss,
        auc=summary.auc,
        auc_error=summary.auc_error,
        rmse=None if summary.errors is None else summary.errors.rmse,
    )


def _with_users(period: PeriodMetrics, users: UserAuc | None) -> PeriodMetrics:
    if users is None:
        return period
    return replace(period, user_auc=users.auc, user_auc_error=users.error)
