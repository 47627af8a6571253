"""Render self-contained HTML reports with metrics and charts.

Interface: `Page`, `render_page`, `RunHistory`, `charts` and `intervals`.
"""

from trilith.tools.report.charts import (
    Band,
    Level,
    LineChart,
    Series,
    latency_chart,
    line_chart,
)
from trilith.tools.report.page import DataTable, Page, Plot, Tile, render_page
from trilith.tools.report.run import Run, RunHistory
from trilith.tools.report.run_page import freshness_tile, run_page, shown
from trilith.tools.report.run_plots import (
    SINCE_START,
    freshness_plot,
    rows_plot,
    run_plots,
    speed_plot,
)

__all__ = [
    "SINCE_START",
    "Band",
    "DataTable",
    "Level",
    "LineChart",
    "Page",
    "Plot",
    "Run",
    "RunHistory",
    "Series",
    "Tile",
    "freshness_plot",
    "freshness_tile",
    "latency_chart",
    "line_chart",
    "render_page",
    "rows_plot",
    "run_page",
    "run_plots",
    "shown",
    "speed_plot",
]
