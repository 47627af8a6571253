"""The demo's six plots: the catch-up, embeddings, clicks, sync, staleness and recovery.

The arguments of a Series are its name, its x values, its y values and the index of its color.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.demo.earnings import RANKINGS
from trilith.demo.findings import STALENESS_BAR_S
from trilith.demo.site import SHOWN
from trilith.tools.report.charts import LineChart, ReferenceLine, Series, ShadedBand
from trilith.tools.report.page import Plot
from trilith.tools.report.run_plots import SINCE_START

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.demo.earnings import Earnings
    from trilith.demo.run import DemoResult, Outage

# Fewer visits per point would be mostly noise.
_EARNINGS_POINTS = 12


def demo_plots(result: DemoResult) -> tuple[Plot, ...]:
    """Return the plots of the phases that the run has reached, in display order."""
    history = (_catch_up_plot(result), _embeddings_plot(result))
    if result.earnings is None:
        return history
    live = (*history, _earnings_plot(result.earnings), _sync_plot(result), _staleness_plot(result))
    return live if result.outage is None else (*live, _recovery_plot(result, result.outage))


def _catch_up_plot(result: DemoResult) -> Plot:
    times = [progress.elapsed_s for progress in result.progress]
    return _plot(
        "1. It catches up on the history",
        "The job trains on the past week at full speed, and then goes live.",
        "examples",
        (Series("examples trained on", times, [p.examples for p in result.progress], 0),),
        _live_band(result),
    )


def _embeddings_plot(result: DemoResult) -> Plot:
    times = [progress.elapsed_s for progress in result.progress]
    lines = [
        Series("embeddings held", times, [p.rows for p in result.progress], 0),
        Series("expired", times, [p.rows_expired for p in result.progress], 1),
    ]
    if result.audit is not None:
        # At each time, count the users whose first example is among those trained on so far.
        users = np.searchsorted(result.audit.user_arrivals, [p.examples for p in result.progress])
        lines.append(Series("user IDs seen", times, users.tolist(), 2, dashed=True))

    return _plot(
        "2. Only recurring IDs get embeddings",
        "A user gets one at the second impression. After six idle days it expires, and a gradual sweep frees it.",
        "count",
        tuple(lines),
        _live_band(result),
    )


def _earnings_plot(earnings: Earnings) -> Plot:
    def means(values: F64) -> list[float]:
        parts = np.array_split(values, min(len(values), _EARNINGS_POINTS))
        return [float(part.mean()) for part in parts]

    names = ("live model", "frozen copy", "random ranking", "oracle")
    lines = tuple(
        Series(
            name, means(earnings.at_s), means(earnings.clicks[kind]), color, dashed=kind != "live"
        )
        for color, (kind, name) in enumerate(zip(RANKINGS, names, strict=True))
    )
    return Plot.from_chart(
        "3. It keeps learning while it serves",
        "Expected clicks for the same candidates. The frozen copy saw only the history, and the oracle knows "
        "the visitors' true preferences.",
        LineChart("Clicks per request", SINCE_START, "clicks per request", lines, "{:.2f}"),
    )


def _sync_plot(result: DemoResult) -> Plot:
    # A logarithmic axis cannot show an empty sync or model.
    steps = [(old, new) for old, new in pairwise(result.syncs) if new.totals.rows > old.totals.rows]
    rows = [
        (new.totals.rows - old.totals.rows) / (new.totals.updates - old.totals.updates)
        for old, new in steps
    ]
    held = {progress.elapsed_s: progress.rows for progress in result.progress if progress.rows}

    lines = (
        Series("rows per sync", [new.at_s for _, new in steps], rows, 0),
        Series("rows in the model", list(held), list(held.values()), 1, dashed=True),
    )
    return Plot.from_chart(
        "4. A sync carries only the changed rows",
        "Its size follows the traffic, and not the model. The replicas reload all rows only after the "
        "shard is killed, which is not shown.",
        LineChart(
            "Sync", SINCE_START, "rows (log scale)", lines, bands=_live_band(result), y_is_log=True
        ),
    )


def _staleness_plot(result: DemoResult) -> Plot:
    points: dict[float, float | None] = {
        sync.at_s: sync.staleness_s for sync in result.live_syncs() if sync.staleness_s is not None
    }
    bands: tuple[ShadedBand, ...] = ()
    outage = result.outage
    if outage is not None:
        points[outage.recovered_s] = None  # leaves a gap in the line
        bands = (ShadedBand(outage.killed_s, outage.synced_s, "recovery"),)

    line = Series("staleness", sorted(points), [points[at_s] for at_s in sorted(points)], 0)
    return Plot.from_chart(
        "5. Updates reach the replicas quickly",
        "The staleness of the served model just before each update. Updates pause from the kill until the "
        "shard has recovered and the replicas have reloaded its rows.",
        LineChart(
            "Staleness",
            SINCE_START,
            "seconds",
            (line,),
            "{:.2f} s",
            from_zero=True,
            bands=bands,
            levels=(ReferenceLine(STALENESS_BAR_S, "limit"),),
        ),
    )


def _recovery_plot(result: DemoResult, outage: Outage) -> Plot:
    live = [
        progress for progress in result.progress if progress.elapsed_s >= (result.live_s or 0.0)
    ]
    times = [progress.elapsed_s for progress in live]
    # The number of responses before each time. Each of them shows SHOWN impressions.
    responses = np.searchsorted([response.at_s for response in result.answers], times)
    trained = [max(0, progress.examples - result.history_events) for progress in live]
    return _plot(
        "6. It survives a killed shard",
        "The replicas keep serving while training pauses. A new shard loads the last checkpoint, and training "
        "replays the stream from there.",
        "impressions",
        (
            Series("trained on", times, trained, 0),
            Series("served", times, (responses * SHOWN).tolist(), 1),
        ),
        (ShadedBand(outage.killed_s, outage.recovered_s, "shard down"),),
    )


def _plot(
    title: str, caption: str, y_label: str, lines: tuple[Series, ...], bands: tuple[ShadedBand, ...]
) -> Plot:
    chart = LineChart(title, SINCE_START, y_label, lines, from_zero=True, bands=bands)
    return Plot.from_chart(title, caption, chart)


def _live_band(result: DemoResult) -> tuple[ShadedBand, ...]:
    if result.live_s is None or not result.progress:
        return ()
    return (ShadedBand(result.live_s, result.progress[-1].elapsed_s, "live"),)
