"""Line charts and histograms, which uPlot draws in the browser (assets/charts.js)."""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F64

# Matches a value format such as "{:+,.2f} ms". The groups are the sign, the number of decimals and the unit.
_FORMAT = re.compile(r"\{:(\+?),?\.(\d)f\}(.*)")
# The significant digits of plotted values. More would not be visible, because one pixel is 1/400 of a chart's range.
_DIGITS = 6
# The number of bars in a histogram. The chart is too narrow to show more.
_BARS = 48
_NO_DATA = '<p class="nothing">nothing was measured</p>'


@dataclass(frozen=True, slots=True)
class Series:
    """One line of a chart. `color` indexes the page's palette, and None in `ys` leaves a gap."""

    name: str
    xs: Sequence[float]
    ys: Sequence[float | None]
    color: int
    dashed: bool = False


@dataclass(frozen=True, slots=True)
class ShadedBand:
    """A shaded range of the x axis."""

    begin: float
    end: float
    label: str


@dataclass(frozen=True, slots=True)
class ReferenceLine:
    """A horizontal reference line, such as a limit or a mean."""

    y: float
    label: str


@dataclass(frozen=True, slots=True)
class LineChart:
    """A chart of lines over one x axis. `value_format` formats the values under the pointer, as in "{:.4f}".

    If `x_is_time`, x values are Unix seconds. Otherwise they are shown with `x_unit`. If `y_is_log`, the y axis is
    logarithmic, and its values must be at least 1.
    """

    label: str
    x_label: str
    y_label: str
    series: tuple[Series, ...]
    value_format: str = "{:,.0f}"
    from_zero: bool = False
    bands: tuple[ShadedBand, ...] = ()
    levels: tuple[ReferenceLine, ...] = ()
    x_is_time: bool = False
    x_unit: str = "s"
    y_is_log: bool = False


def latency_chart(latencies_ms: F64) -> str:
    """Return a histogram of latencies as HTML, without the slowest 0.5 %."""
    high = float(np.percentile(latencies_ms, 99.5)) if len(latencies_ms) else 1.0
    counts, edges = np.histogram(latencies_ms, bins=_BARS, range=(0.0, high or 1.0))
    if not counts.any():
        return _NO_DATA

    return _chart_placeholder(
        "Latency distribution",
        {
            "x": "number",
            "x_label": "milliseconds",
            "y_label": "requests",
            "x_unit": "milliseconds",
            "decimals": 0,
            "unit": "",
            "from_zero": True,
            "bars": True,
            "edges": _round_for_display(edges.tolist()),
            "series": [{"name": "requests", "color": 0}],
            "data": [[_round_for_display(edges[:-1].tolist()), counts.tolist()]],
        },
    )


def line_chart(chart: LineChart) -> str:
    """Return the chart as HTML. The page draws the legend."""
    if all(y is None for series in chart.series for y in series.ys):
        return _NO_DATA

    # The page pairs "series" and "data" by position, so both must omit the same empty series.
    plotted = [series for series in chart.series if len(series.xs)]
    return _chart_placeholder(
        chart.label,
        {
            "x": "event" if chart.x_is_time else "number",
            "x_label": chart.x_label,
            "y_label": chart.y_label,
            "x_unit": chart.x_unit,
            **_parse_value_format(chart.value_format),
            "from_zero": chart.from_zero,
            "log": chart.y_is_log,
            "bands": [{"begin": b.begin, "end": b.end, "label": b.label} for b in chart.bands],
            "levels": [{"y": level.y, "label": level.label} for level in chart.levels],
            "series": [
                {"name": series.name, "color": series.color, "dashed": series.dashed}
                for series in plotted
            ],
            "data": [
                [_round_for_display(series.xs), _round_for_display(series.ys)] for series in plotted
            ],
        },
    )


def _chart_placeholder(label: str, spec: dict[str, Any]) -> str:
    """Return the HTML element in which the browser draws a chart. `label` is for screen readers."""
    data = escape(json.dumps(spec, separators=(",", ":")))
    return f'<div class="plot" role="img" aria-label="{escape(label)}" data-chart="{data}"></div>'


def _parse_value_format(value_format: str) -> dict[str, Any]:
    match = _FORMAT.fullmatch(value_format)
    if match is None:
        raise ValueError(
            f"unsupported chart value format {value_format}; use a fixed-point format such as {{:.2f}} s"
        )
    return {"signed": bool(match[1]), "decimals": int(match[2]), "unit": match[3]}


def _round_for_display(values: Sequence[float | None]) -> list[float | None]:
    """Round values to display precision, and replace NaN with None."""
    return [_round_value(value) for value in values]


def _round_value(value: float | None) -> float | None:
    if value is None or math.isnan(value):
        return None
    if abs(value) >= 10**_DIGITS:
        return round(value)  # a Unix time needs all its digits
    return float(f"{value:.{_DIGITS}g}")
