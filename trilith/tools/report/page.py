"""Render a report as one HTML page with a verdict, headline metrics, plots and tables."""

from __future__ import annotations

import math
from dataclasses import dataclass
from html import escape
from importlib.resources import files
from typing import TYPE_CHECKING

from trilith.base.formatting import CODE_SPAN
from trilith.tools.report.charts import line_chart

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.report.charts import LineChart, Series
    from trilith.worker.metrics.verdict import Verdict

# The most tiles in one row.
_MOST_ACROSS = 6
_STYLES = ("palette.css", "uplot.css", "charts.css", "report.css")
_SCRIPTS = ("uplot.js", "charts.js", "report.js")

# Name and color of each line, in the order of the plot.
Legend = tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class Tile:
    """A headline metric in a report. `note` is a caption, and `good` is None if the value is not rated."""

    name: str
    value: str
    note: str = ""
    good: bool | None = None


@dataclass(frozen=True, slots=True)
class Plot:
    """A figure of a report. `drawing` is HTML or SVG, and is not escaped."""

    title: str
    caption: str
    drawing: str
    legend: Legend = ()

    @classmethod
    def from_chart(
        cls, title: str, caption: str, chart: LineChart, legend: Sequence[Series] = ()
    ) -> Plot:
        """Plot a line chart. By default, the legend lists its lines in the order of their colors."""
        lines = legend or sorted(chart.series, key=lambda series: series.color)
        return cls(
            title,
            caption,
            line_chart(chart),
            tuple((series.name, series.color) for series in lines),
        )


@dataclass(frozen=True, slots=True)
class DataTable:
    """A table with a caption. The first column names the rows, and the rows in `bad` are highlighted."""

    title: str
    caption: str
    headings: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    bad: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Page:
    """The content of an HTML report. `metrics` holds (name, value) and `sources` (title, text) pairs."""

    title: str
    subtitle: str
    tiles: tuple[Tile, ...]
    plots: tuple[Plot, ...]
    metrics: tuple[tuple[str, str], ...]
    sources: tuple[tuple[str, str], ...] = ()
    verdict: Verdict | None = None
    tables: tuple[DataTable, ...] = ()


def render_page(page: Page) -> str:
    """Return the page as self-contained HTML."""
    tiles = "".join(map(_render_tile, page.tiles))
    plots = "".join(map(_render_plot, page.plots))
    tables = "".join(map(_render_table, page.tables))
    rows = "".join(
        f"<tr><th scope=row>{escape(name)}</th><td>{escape(value)}</td></tr>"
        for name, value in page.metrics
    )
    metrics = f'<section class="figures"><h2>All metrics</h2><table>{rows}</table></section>'
    sources = "".join(
        f"<details><summary>{escape(title)}</summary><pre>{escape(text)}</pre></details>"
        for title, text in page.sources
    )
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{escape(page.title)}</title>
<style>{"".join(map(_read_asset, _STYLES))}</style>
</head>
<body>
<main>
<header><h1>{escape(page.title)}</h1><p>{escape(page.subtitle)}</p></header>
{_render_verdict(page.verdict)}
<section class="tiles" style="--across: {_tiles_per_row(len(page.tiles))}">{tiles}</section>
<section class="plots">{plots}</section>
<section class="tables">{tables}</section>
{metrics if rows else ""}
<section>{sources}</section>
</main>
{_render_scripts(page.plots)}</body>
</html>
"""


def _tiles_per_row(tiles: int) -> int:
    """Return the number of tiles per row that makes the rows most even."""
    if not tiles:
        return 1
    rows = math.ceil(tiles / _MOST_ACROSS)
    return math.ceil(tiles / rows)


def _render_scripts(plots: Sequence[Plot]) -> str:
    if not any("data-chart" in plot.drawing for plot in plots):
        return ""
    return "".join(f"<script>{_read_asset(name)}</script>\n" for name in _SCRIPTS)


def _read_asset(name: str) -> str:
    package = "trilith.tools.report" if name.startswith("report.") else "trilith.base"
    return files(package).joinpath("assets", name).read_text(encoding="utf-8")


def _status_style(good: bool | None) -> tuple[str, str]:
    """Return the CSS class and the symbol for a passed, failed or unrated value."""
    return {None: ("", ""), True: (" good", "✓ "), False: (" bad", "✗ ")}[good]


def _render_prose(text: str) -> str:
    """Escape a message, and show its spans in backticks as code."""
    return CODE_SPAN.sub(r"<code>\1</code>", escape(text))


def _render_verdict(verdict: Verdict | None) -> str:
    if verdict is None:
        return ""
    state, sign = _status_style(verdict.good)
    return f'<p class="verdict{state}">{sign}{_render_prose(verdict.text)}</p>'


def _render_tile(tile: Tile) -> str:
    state, sign = _status_style(tile.good)
    note = f"<small>{sign}{escape(tile.note)}</small>" if tile.note else ""
    return (
        f'<div class="tile{state}"><span>{escape(tile.name)}</span>'
        f"<strong>{escape(tile.value)}</strong>{note}</div>"
    )


def _render_plot(plot: Plot) -> str:
    legend = "".join(
        f'<li><i class="c{color}"></i>{escape(name)}</li>' for name, color in plot.legend
    )
    return (
        f"<figure><figcaption><h2>{escape(plot.title)}</h2><p>{escape(plot.caption)}</p>"
        f"<ul class=legend>{legend}</ul></figcaption>{plot.drawing}</figure>"
    )


def _render_table(table: DataTable) -> str:
    head = "".join(f"<th scope=col>{escape(heading)}</th>" for heading in table.headings)
    rows = "".join(
        f"<tr{' class=bad' if number in table.bad else ''}><th scope=row>{escape(row[0])}</th>"
        + "".join(f"<td>{escape(value)}</td>" for value in row[1:])
        + "</tr>"
        for number, row in enumerate(table.rows)
    )
    return (
        f'<div class="table"><h2>{escape(table.title)}</h2><p>{_render_prose(table.caption)}</p>'
        f"<div><table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div></div>"
    )
