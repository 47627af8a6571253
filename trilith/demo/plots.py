"""The demo's plots: clicks, recovery, sync, model quality, embeddings, staleness, latency and throughput."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.demo.earnings import RANKINGS, Earnings
from trilith.demo.site import SHOWN
from trilith.demo.summary import percentile
from trilith.tools.report.charts import LineChart, ReferenceLine, Series, ShadedBand, latency_chart
from trilith.tools.report.page import Plot
from trilith.tools.report.run_plots import (
    SINCE_START,
    embedding_count_plot,
    freshness_plot,
    throughput_plot,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F64
    from trilith.demo.run import DemoResult
    from trilith.demo.site import TimedResponse
    from trilith.tools.report.run import Run

# The p99 staleness that the demo should achieve on two cores.
STALENESS_BAR_S = 2.0
# Seconds with less than this fraction of the busiest second's examples are not plotted.
_THIN = 0.2


def demo_plots(seen: DemoResult, run: Run) -> tuple[Plot, ...]:
    """Return the demo's plots in display order. `run` holds the data for the standard report plots."""
    return (
        *([_earnings_plot(seen.earnings)] if seen.earnings else []),
        _recovery_plot(seen),
        _staleness_plot(seen),
        embedding_count_plot(seen.history),
        _sync_plot(seen),
        *freshness_plot(run),
        _auc_plot(seen),
        _log_loss_plot(seen),
        _latency_plot(seen.answers),
        _latency_over_time_plot(seen.answers),
        throughput_plot(seen.history),
        _calibration_plot(seen),
    )


def _earnings_plot(found: Earnings) -> Plot:
    def bucket_means(values: F64) -> list[float]:
        return [float(part.mean()) for part in np.array_split(values, min(len(values), 20))]

    lines = tuple(
        Series(
            name,
            bucket_means(found.at_s),
            bucket_means(found.clicks[name]),
            color,
            dashed=name != "live",
        )
        for color, name in enumerate(RANKINGS)
    )
    bands = (ShadedBand(found.frozen_s, lines[0].xs[-1], "after the freeze"),)
    chart = LineChart(
        "Clicks earned", SINCE_START, "clicks per request", lines, "{:.2f}", bands=bands
    )
    return Plot.from_chart(
        "Clicks earned",
        "Expected clicks of the served slates (live), and of other rankings of the same candidates. The frozen "
        "copy of the model no longer trains, so it misses new items and trends. The summary covers the shaded time.",
        chart,
    )


def _recovery_plot(seen: DemoResult) -> Plot:
    times = [progress.elapsed_s for progress in seen.history]
    responses = np.searchsorted([response.at_s for response in seen.answers], times)
    served = Series("impressions served", times, (responses * SHOWN).tolist(), 1)
    trained = Series("examples trained on", times, [sample.examples for sample in seen.history], 0)
    return Plot.from_chart(
        "Recovery from a killed shard",
        "While the shard is down (shaded), the replicas keep serving and training pauses. Training then catches "
        "up. It always trails serving, because an impression waits for its click.",
        LineChart(
            "Impressions served and examples trained on",
            SINCE_START,
            "total",
            (served, trained),
            from_zero=True,
            bands=_outage_band(seen),
        ),
        legend=(served, trained),
    )


def _sync_plot(seen: DemoResult) -> Plot:
    steps = [
        (at_s, (after.size_bytes - before.size_bytes) / (after.updates - before.updates) / 1e3)
        for (_, before), (at_s, after) in pairwise(seen.syncs)
        if after.updates > before.updates
    ]
    size = Series("kB per sync", [at_s for at_s, _ in steps], [kb for _, kb in steps], 0)
    return Plot.from_chart(
        "Sync",
        "Size of the model updates that a replica applies. Each update holds only the rows that changed.",
        LineChart(
            "Size of model updates",
            SINCE_START,
            "kB per sync",
            (size,),
            "{:.1f} kB",
            from_zero=True,
            bands=_outage_band(seen),
        ),
    )


def _outage_band(seen: DemoResult) -> tuple[ShadedBand, ...]:
    outage = seen.outage
    return () if outage is None else (ShadedBand(outage.killed_s, outage.recovered_s, ""),)


def _auc_plot(seen: DemoResult) -> Plot:
    caption = (
        "AUC of each second's examples, predicted before training on them. The oracle knows the true "
        "click probability, so no model can beat it for long."
    )
    chart = _model_vs_oracle_plot(seen, "auc", "AUC", "AUC")
    return Plot.from_chart(
        "Progressive AUC against the oracle's", caption, chart, legend=chart.series
    )


def _log_loss_plot(seen: DemoResult) -> Plot:
    caption = "Mean over each second's examples, natural logarithm; lower is better."
    chart = _model_vs_oracle_plot(seen, "log_loss", "Log loss", "log loss")
    return Plot.from_chart("Progressive log loss", caption, chart, legend=chart.series)


def _model_vs_oracle_plot(seen: DemoResult, metric: str, name: str, y_label: str) -> LineChart:
    label, lines = (
        f"{name} by second, of the model and the oracle",
        _per_second_series(seen, metric),
    )
    return LineChart(label, SINCE_START, y_label, lines, "{:.4f}", bands=_last_quarter_band(seen))


def _staleness_plot(seen: DemoResult) -> Plot:
    known = [progress for progress in seen.history if progress.staleness_p50_s is not None]
    times = [progress.elapsed_s for progress in known]
    p50 = Series("p50", times, [progress.staleness_p50_s for progress in known], 0)
    p99 = Series("p99", times, [progress.staleness_p99_s for progress in known], 1)
    seconds, oldest = _group_by_second(seen.answers, lambda some: max(a.staleness_s for a in some))
    responded = Series("oldest weights served", seconds, oldest, 2, dashed=True)
    return Plot.from_chart(
        "Staleness",
        "Time from reading an example to serving its update (p50 and p99 over both replicas' recent "
        "updates), and the age of the oldest weights served in each second.",
        LineChart(
            "Staleness over time",
            SINCE_START,
            "seconds",
            (responded, p50, p99),
            "{:.2f} s",
            from_zero=True,
            bands=_outage_band(seen),
            levels=(ReferenceLine(STALENESS_BAR_S, f"at most {STALENESS_BAR_S:g} s at p99"),),
        ),
    )


def _latency_plot(answers: Sequence[TimedResponse]) -> Plot:
    latencies = np.array([response.latency_ms for response in answers])
    metrics = [(name, percentile(latencies, of)) for name, of in (("p50", 50), ("p99", 99))]
    slowest = f" Slowest: {latencies.max():.1f} ms." if len(latencies) else ""
    return Plot(
        "Predict latency",
        f"Latency of the site's gRPC requests during training, without the slowest 0.5 %.{slowest}",
        latency_chart(
            latencies, [(f"{name} {at:.2f} ms", at) for name, at in metrics if at is not None]
        ),
        (("requests", 0),),
    )


def _latency_over_time_plot(answers: Sequence[TimedResponse]) -> Plot:
    def percentile_function(percent: float) -> Callable[[Sequence[TimedResponse]], float]:
        return lambda some: float(np.percentile([a.latency_ms for a in some], percent))

    seconds, middle = _group_by_second(answers, percentile_function(50))
    _, slow = _group_by_second(answers, percentile_function(95))
    return Plot.from_chart(
        "Predict latency over time",
        "The median and the 95th percentile of each second.",
        LineChart(
            "Latency by second",
            SINCE_START,
            "milliseconds",
            (Series("p95", seconds, slow, 1), Series("p50", seconds, middle, 0)),
            "{:.2f} ms",
            from_zero=True,
        ),
    )


def _calibration_plot(seen: DemoResult) -> Plot:
    oracle, model = _per_second_series(seen, "calibration")
    return Plot.from_chart(
        "Calibration",
        "Sum of predictions divided by clicks in each second. 1 is perfect; noise affects the oracle too.",
        LineChart(
            "Calibration by second",
            SINCE_START,
            "predictions / clicks",
            (oracle, model),
            "{:.3f}",
            levels=(ReferenceLine(1.0, ""),),
        ),
        legend=(oracle, model),
    )


def _per_second_series(seen: DemoResult, metric: str) -> tuple[Series, Series]:
    """Return the oracle's and the model's values of a MetricSummary attribute."""
    most = max((second.example_count for second in seen.comparison.seconds), default=0)
    seconds = [second for second in seen.comparison.seconds if second.example_count >= _THIN * most]
    times = [second.at_s for second in seconds]
    oracle = [getattr(second.oracle.totals(), metric) for second in seconds]
    model = [getattr(second.model.totals(), metric) for second in seconds]
    return Series("oracle", times, oracle, 1, dashed=True), Series("model", times, model, 0)


def _last_quarter_band(seen: DemoResult) -> tuple[ShadedBand, ...]:
    """Return the time range that the summary's last_quarter_auc covers."""
    seconds = seen.comparison.seconds
    if not seconds:
        return ()
    wanted = seen.comparison.last_quarter_metrics().example_count
    found = 0
    for second in reversed(seconds):
        found += second.example_count
        if found >= wanted:
            return (ShadedBand(second.at_s - 1.0, seconds[-1].at_s, "last quarter"),)
    return ()


def _group_by_second(
    answers: Sequence[TimedResponse], of: Callable[[Sequence[TimedResponse]], float]
) -> tuple[list[float], list[float]]:
    """Group responses by second, and return each second's end time and `of(responses)` for that second."""
    gathered: dict[int, list[TimedResponse]] = defaultdict(list)
    for response in answers:
        gathered[int(response.at_s)].append(response)
    return [number + 1.0 for number in sorted(gathered)], [
        of(gathered[number]) for number in sorted(gathered)
    ]
