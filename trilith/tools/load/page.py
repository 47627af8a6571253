"""The HTML report of a load test: latency, failures and staleness over time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base import formatting
from trilith.tools.load.open_loop import OK
from trilith.tools.report.charts import LineChart, Series, latency_chart, line_chart
from trilith.tools.report.page import Page, Plot, Tile
from trilith.tools.report.run_plots import SINCE_START
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F64, Bool
    from trilith.tools.load.open_loop import Recording
    from trilith.tools.load.summary import LoadSummary

# A chart of this width cannot resolve more points.
_MOST_POINTS = 120


def build_load_test_report(recording: Recording, load: LoadSummary, title: str) -> Page:
    """Build the report of one load test. `title` describes the requests."""
    timeline = _Timeline(recording)
    failed = sum(load.failed.values())
    return Page(
        title="Load",
        subtitle=title,
        verdict=Verdict(None, load.warning) if load.warning else None,
        tiles=(
            Tile(
                "Responses per second",
                formatting.format_rate(load.answered_per_s),
                f"target {formatting.format_rate(load.asked_per_s)}",
            ),
            Tile("Latency, p99", format_milliseconds(load.latency_ms.get("p99"))),
            Tile("Latency, p50", format_milliseconds(load.latency_ms.get("p50"))),
            Tile("Failed", f"{failed:,}", f"of {load.requests:,}", good=not failed),
        ),
        plots=(
            _latency_plot(timeline),
            _rate_plot(timeline),
            _distribution_plot(recording),
            _staleness_plot(timeline),
        ),
        metrics=tuple((name, str(value)) for name, value in load.as_json().items()),
    )


def format_milliseconds(value: float | None) -> str:
    """Format a latency to three significant digits."""
    return formatting.UNKNOWN if value is None else f"{value:,.3g} ms"


class _Timeline:
    """Divides a recording into equal intervals by the time at which each request was due.

    is_over, is_responded: For each request, whether it has ended, and whether it has succeeded in time.
    step_s, middles: The length of an interval, and the time at the middle of each.
    """

    def __init__(self, recording: Recording) -> None:
        self.recording = recording
        self.is_responded: Bool = np.array(recording.statuses) == OK
        self.is_over: Bool = np.array(recording.statuses) != ""

        # A single request may be due at time 0.
        length_s = float(recording.due_s[-1]) or 1.0
        intervals = min(_MOST_POINTS, max(2, int(length_s)))  # about one for each second
        edges = np.linspace(0.0, length_s, intervals + 1)
        self.step_s = float(edges[1])
        self.middles: list[float] = ((edges[:-1] + edges[1:]) / 2).tolist()
        # Interval i has the requests _cuts[i]:_cuts[i + 1]. The last one includes the requests at its end.
        self._cuts = np.searchsorted(recording.due_s, edges)
        self._cuts[-1] = len(recording.due_s)

    def make_series(
        self, values: F64, is_selected: Bool, aggregate: Callable[[F64], Any], color: int, name: str
    ) -> Series:
        """Return a series that aggregates the selected values per interval, with gaps for empty intervals."""
        points = []
        for begin, end in zip(self._cuts[:-1], self._cuts[1:], strict=True):
            selected = values[begin:end][is_selected[begin:end]]
            points.append(float(aggregate(selected)) if len(selected) else None)
        return Series(name, self.middles, points, color)


def _latency_plot(timeline: _Timeline) -> Plot:
    latency_ms = (timeline.recording.ended_s - timeline.recording.due_s) * 1e3

    def percentile(percent: float) -> Callable[[F64], Any]:
        return lambda some: np.percentile(some, percent)

    lines = tuple(
        timeline.make_series(
            latency_ms, timeline.is_responded, percentile(percent), color, f"p{percent:g}"
        )
        for color, percent in enumerate((50.0, 99.0, 100.0))
    )
    return Plot(
        "Latency",
        "Latency of successful requests, measured from the time each was due.",
        line_chart(
            LineChart(
                "Latency over time",
                SINCE_START,
                "milliseconds",
                lines,
                "{:.2f} ms",
                from_zero=True,
            )
        ),
        legend=(("p50", 0), ("p99", 1), ("slowest", 2)),
    )


def _rate_plot(timeline: _Timeline) -> Plot:
    # Each request adds this much to the rate of its interval.
    weights = np.ones(len(timeline.recording.due_s)) / timeline.step_s
    has_failed = timeline.is_over & ~timeline.is_responded
    requested = timeline.make_series(weights, timeline.is_over, np.sum, color=0, name="due")
    failed = timeline.make_series(weights, has_failed, np.sum, color=1, name="failed")
    return Plot.from_chart(
        "Requests per second",
        "Requests are counted at the time they were due.",
        LineChart(
            "Requests over time", SINCE_START, "requests/s", (requested, failed), from_zero=True
        ),
    )


def _distribution_plot(recording: Recording) -> Plot:
    latency_ms = (recording.ended_s - recording.due_s)[np.array(recording.statuses) == OK] * 1e3
    return Plot(
        "Latency distribution",
        "The slowest 0.5 % of requests are omitted.",
        latency_chart(latency_ms),
        legend=(("requests", 0),),
    )


def _staleness_plot(timeline: _Timeline) -> Plot:
    line = timeline.make_series(
        timeline.recording.staleness_s, timeline.is_responded, np.max, color=0, name="oldest"
    )
    return Plot.from_chart(
        "Age of the weights",
        "The age of the oldest weights that served a request in each interval.",
        LineChart(
            "Age of the weights over time",
            SINCE_START,
            "seconds",
            (line,),
            "{:.2f} s",
            from_zero=True,
        ),
    )
