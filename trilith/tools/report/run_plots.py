"""The plots of a run: hit rate and loss against baselines, AUC, calibration, embedding count and throughput."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from trilith.base.units import format_duration
from trilith.tools.report.charts import LineChart, ReferenceLine, Series
from trilith.tools.report.page import Plot
from trilith.tools.report.run import windows_to_points
from trilith.worker.metrics.traffic import Traffic, combine_traffic

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.tools.report.run import Point, Run
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.summary import MetricSummary

SINCE_START = "seconds since the start"
# Fewer points do not make a useful line.
_LEAST_POINTS = 3
# Progress is sampled twice a second. Shorter runs get no plots of rows and speed.
_LEAST_SAMPLES = 8
# The frozen model sees only a sample, so its plot has at most this many points, with at least this many examples each.
_MOST_COMPARED = 24
_LEAST_COMPARED = 200
# The hit rate of fewer requests is mostly noise.
_LEAST_REQUESTS = 100
# The most points in a plot of speed, traffic or retrieval. Workers report their counts intermittently, so shorter
# steps would be noisy.
_MOST_STEPS = 60
# The indexes of colors in the page's palette.
_MODEL_COLOR = 0
_BASELINE_COLOR = 1


def run_plots(run: Run) -> tuple[Plot, ...]:
    """Return a run's plots, most important first, omitting plots with too little data."""
    points = windows_to_points(run.metrics.windows())
    plots = closed_loop_plots(run) + _retrieval_plots(run)
    if len(points) >= _LEAST_POINTS:
        has_numeric_label = points[0].metrics.errors is not None
        if has_numeric_label:
            plots += [_error_plot(run, points), _mean_prediction_plot(run, points)]
        else:
            plots += [
                _log_loss_plot(run, points),
                *freshness_plot(run),
                _auc_plot(run, points),
                _calibration_plot(run, points),
            ]
    if len(run.history) >= _LEAST_SAMPLES:
        if run.metrics.spec.has_labels:
            plots.append(embedding_count_plot(run.history))
        plots.append(throughput_plot(run.history))
    return tuple(plots)


def closed_loop_plots(run: Run) -> list[Plot]:
    """Plot a closed loop's clicks per request and the concentration of its first position."""
    earnings = run.metrics.earnings
    if earnings is None:
        return []

    # Merge consecutive periods until they have enough requests, and plot them at their middle.
    least_requests = max(_LEAST_REQUESTS, earnings.total().requests / _MOST_STEPS)
    points = {}  # the merged traffic, by its time in seconds
    starts_s = []
    merged = Traffic()
    for start_s, traffic in earnings.periods(earnings.spec.pending_s):
        starts_s.append(start_s)
        merged = combine_traffic([merged, traffic])
        if merged.requests >= least_requests:
            points[(starts_s[0] + start_s) / 2] = merged
            starts_s = []
            merged = Traffic()

    plots = []
    for name, meaning in (
        ("clicks_per_request", "Each click counts at the time of its request; higher is better."),
        (
            "top_item_share",
            "The share of requests that had the most frequent item in the first position.",
        ),
    ):
        label = name.replace("_", " ")
        values = [getattr(traffic, name) for traffic in points.values()]
        line = Series(label, list(points), values, _MODEL_COLOR)
        if sum(y is not None for y in line.ys) >= _LEAST_POINTS:
            chart = LineChart(
                label, "event time, UTC", label, (line,), "{:.4f}", from_zero=True, x_is_time=True
            )
            plots.append(Plot.from_chart(label.capitalize(), meaning, chart))
    return plots


def _retrieval_plots(run: Run) -> list[Plot]:
    """Plot the hit rate and NDCG over all items beside those of recently popular items."""
    metrics = run.metrics.retrieval
    if metrics is None:
        return []
    requests = sum(window.summary.requests for window in metrics.windows())
    points = metrics.windows(max(_LEAST_REQUESTS, requests / _MOST_STEPS))
    if len(points) < _LEAST_POINTS:
        return []

    # The x axis counts seconds, or records if the stream has no event times.
    xs = [(window.begin_us + window.end_us) / 2 / (run.record_us or 1e6) for window in points]
    plots = []
    for title, name, meaning in (
        (f"HR@{metrics.k}", "hit_rate", "The share of events whose item was recommended"),
        (f"NDCG@{metrics.k}", "ndcg", "Like the hit rate, but a hit counts less at a lower rank"),
    ):
        model = Series(
            "model", xs, [getattr(window.summary, name) for window in points], _MODEL_COLOR
        )
        others = [getattr(window.summary, f"popular_{name}") for window in points]
        popular = Series("recently popular", xs, others, _BASELINE_COLOR, dashed=True)
        plots.append(
            Plot.from_chart(
                f"{title} over all items",
                f"{meaning}; higher is better. Each point has about {requests // len(points):,} "
                "sampled events, which were predicted before they were trained on.",
                _time_chart(run, f"{title} by event time", title, (popular, model)),
            )
        )
    return plots


def _log_loss_plot(run: Run, points: Sequence[Point]) -> Plot:
    model = _metric_series("model", run, points, lambda metrics: metrics.log_loss, _MODEL_COLOR)
    rate = _metric_series(
        "base-rate baseline",
        run,
        points,
        lambda metrics: metrics.base_rate_log_loss,
        _BASELINE_COLOR,
    )
    return Plot.from_chart(
        "Log loss against the base-rate baseline",
        "Each example is predicted before it is trained on; lower is better. The dashed line is the "
        "loss of predicting each point's positive rate, which is known only in hindsight.",
        _time_chart(run, "Log loss by event time", "log loss", (rate, model)),
    )


def _error_plot(run: Run, points: Sequence[Point]) -> Plot:
    model = _metric_series("model", run, points, _rmse, _MODEL_COLOR)
    mean = _metric_series("mean baseline", run, points, _rmse_of_baseline, _BASELINE_COLOR)
    return Plot.from_chart(
        "Error against the mean baseline",
        "Root mean squared error; each example is predicted before it is trained on. The dashed line "
        "is the error of predicting each point's mean label, which is known only in hindsight.",
        _time_chart(run, "Error by event time", "RMSE", (mean, model)),
    )


def _mean_prediction_plot(run: Run, points: Sequence[Point]) -> Plot:
    model = _metric_series(
        "mean prediction", run, points, lambda metrics: metrics.mean_prediction, _MODEL_COLOR
    )
    labels = _metric_series(
        "mean label", run, points, lambda metrics: metrics.click_rate, _BASELINE_COLOR
    )
    return Plot.from_chart(
        "Mean prediction and mean label",
        "A gap between the lines means that the model predicts too high or too low.",
        _time_chart(run, "Means by event time", "label", (labels, model)),
    )


def _rmse(metrics: MetricSummary) -> float | None:
    return None if metrics.errors is None else metrics.errors.rmse


def _rmse_of_baseline(metrics: MetricSummary) -> float | None:
    if metrics.errors is None or metrics.click_rate is None:
        return None
    return metrics.errors.of_baseline(metrics.click_rate)


def freshness_plot(run: Run) -> list[Plot]:
    """Plot the live model against a frozen copy, unless too few examples were compared."""
    freshness = run.metrics.freshness()
    if freshness is None:
        return []

    to_points = partial(windows_to_points, most=_MOST_COMPARED, least=_LEAST_COMPARED)
    live_points = to_points([window for window, _ in freshness.windows])
    frozen_points = to_points([window for _, window in freshness.windows])
    if len(live_points) < _LEAST_POINTS:
        return []

    age = format_duration(freshness.frozen_s)
    live = _metric_series("live", run, live_points, lambda metrics: metrics.log_loss, _MODEL_COLOR)
    frozen = _metric_series(
        f"frozen {age} before", run, frozen_points, lambda metrics: metrics.log_loss, color=3
    )
    return [
        Plot.from_chart(
            f"Gain from {age} of freshness",
            f"The same {freshness.live.examples:,} examples, predicted by the live model and by a copy "
            f"frozen {age} of event time earlier. The gap is the cost of a stale model.",
            _time_chart(run, "Log loss, live and frozen", "log loss", (frozen, live)),
        )
    ]


def _auc_plot(run: Run, points: Sequence[Point]) -> Plot:
    model = _metric_series("model", run, points, lambda metrics: metrics.auc, _MODEL_COLOR)
    return Plot.from_chart(
        "AUC",
        "The probability that a positive example scores above a negative one. Random scores give 0.5.",
        _time_chart(run, "AUC by event time", "AUC", (model,)),
    )


def _calibration_plot(run: Run, points: Sequence[Point]) -> Plot:
    model = _metric_series("model", run, points, lambda metrics: metrics.calibration, _MODEL_COLOR)
    return Plot.from_chart(
        "Calibration",
        "Sum of predictions divided by positives. Above 1 the model overpredicts, and below 1 it "
        "underpredicts.",
        _time_chart(
            run,
            "Calibration by event time",
            "predicted / observed",
            (model,),
            ReferenceLine(1.0, ""),
        ),
    )


def embedding_count_plot(history: Sequence[RunProgress]) -> Plot:
    times = [progress.elapsed_s for progress in history]
    lines = [Series("live", times, [progress.rows for progress in history], color=0)]
    if any(progress.rows_expired for progress in history):
        admitted = [p.rows_admitted for p in history]
        expired = [p.rows_expired for p in history]
        lines.append(Series("admitted so far", times, admitted, color=2))
        lines.append(Series("expired so far", times, expired, color=1))
    return Plot.from_chart(
        "Embeddings",
        "Each ID has an embedding from its admission until it expires.",
        LineChart(
            "Embeddings live, admitted so far and expired so far",
            SINCE_START,
            "embeddings",
            tuple(reversed(lines)),
            from_zero=True,
        ),
        legend=lines,
    )


def throughput_plot(history: Sequence[RunProgress]) -> Plot:
    # Skip the final sample, which adds all unreported examples at once.
    samples = _downsample_history([sample for sample in history if not sample.finished])
    steps = list(pairwise(samples))
    speed = Series(
        "examples per second",
        [later.elapsed_s for _, later in steps],
        [
            max(0, later.examples - earlier.examples) / (later.elapsed_s - earlier.elapsed_s)
            for earlier, later in steps
        ],
        color=0,
    )
    return Plot.from_chart(
        "Speed",
        "Examples read, predicted and trained on per second.",
        LineChart(
            "Examples per second", SINCE_START, "examples per second", (speed,), from_zero=True
        ),
    )


def _downsample_history(history: Sequence[RunProgress]) -> list[RunProgress]:
    """Downsample the progress history to at most about _MOST_STEPS samples."""
    least_s = history[-1].elapsed_s / _MOST_STEPS if history else 0.0
    kept: list[RunProgress] = []
    for sample in history:
        if not kept or sample.elapsed_s - kept[-1].elapsed_s > least_s:
            kept.append(sample)
    return kept


def _metric_series(
    name: str,
    run: Run,
    points: Sequence[Point],
    metric_of: Callable[[MetricSummary], float | None],
    color: int,
) -> Series:
    """Return a metric's line. A baseline's line is dashed."""
    # The x axis counts seconds, or records if the stream has no event times.
    x_unit_s = 1.0 if run.record_us is None else run.record_us / 1e6
    xs = [point.at_s / x_unit_s for point in points]
    return Series(
        name,
        xs,
        [metric_of(point.metrics) for point in points],
        color,
        dashed=color == _BASELINE_COLOR,
    )


def _time_chart(
    run: Run, label: str, y_label: str, series: tuple[Series, ...], *levels: ReferenceLine
) -> LineChart:
    """Return a chart over event time, or over the record count if the stream has no event times."""
    timed = run.record_us is None
    return LineChart(
        label,
        "event time, UTC" if timed else "records of the stream",
        y_label,
        series,
        "{:.4f}",
        levels=levels,
        x_is_time=timed,
        x_unit="records",
    )
