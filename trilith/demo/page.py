"""The demo's HTML report."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.demo.findings import NEXT_STEPS, finding_tiles
from trilith.demo.job import JOB_TEXT
from trilith.demo.plots import STALENESS_BAR_S, demo_plots
from trilith.tools.report.page import DataTable, Tile
from trilith.tools.report.run import Run
from trilith.tools.report.run_page import build_run_report, format_by_unit, freshness_tile

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.demo.run import DemoResult
    from trilith.demo.summary import Number
    from trilith.tools.report.page import Page

# The largest AUC gap to the oracle that the demo should show on two cores.
AUC_GAP_BAR = 0.01


def demo_page(seen: DemoResult, summary: Mapping[str, Number], machine: str) -> Page:
    """Build the report of a demo run. `machine` briefly describes the hardware."""
    run = Run("demo", seen.metrics, seen.final, seen.history, JOB_TEXT)
    page = build_run_report(
        run,
        summary,
        title="Trilith demo",
        subtitle=(
            "A simulated site requests slates from two replicas, shows them, and reports "
            "the clicks. A factorization machine trains on these events while it serves. Two minutes "
            f"of site time pass in one second. {machine}."
        ),
        tiles=(*finding_tiles(summary), *_headline_tiles(summary), *freshness_tile(run)),
        plots=demo_plots(seen, run),
    )
    next_steps = DataTable("What to try next", "", ("command or file", "purpose"), NEXT_STEPS)
    return replace(page, tables=(*page.tables, next_steps))


def _headline_tiles(summary: Mapping[str, Number]) -> tuple[Tile, ...]:
    gap, stale = summary["last_quarter_auc_gap"], summary["staleness_p99_s"]
    errors = summary["predict_errors"] or 0
    return (
        Tile(
            "Impressions trained on",
            format_by_unit("examples", summary["examples"]),
            f"{summary['clicks']:,} clicks; {format_by_unit('examples_per_s', summary['examples_per_s'])} "
            "examples per second",
        ),
        Tile(
            "AUC, last quarter",
            format_by_unit("auc", summary["last_quarter_auc"]),
            f"oracle {format_by_unit('auc', summary['last_quarter_oracle_auc'])}",
            None if gap is None else gap <= AUC_GAP_BAR,
        ),
        Tile(
            "Staleness, p99",
            format_by_unit("staleness_p99_s", stale),
            f"at most {STALENESS_BAR_S:g} s",
            None if stale is None else stale <= STALENESS_BAR_S,
        ),
        Tile(
            "Predict, p99",
            format_by_unit("predict_p99_ms", summary["predict_p99_ms"]),
            f"p50 {format_by_unit('predict_p50_ms', summary['predict_p50_ms'])}; {errors:,} of "
            f"{summary['predict_requests']:,} requests failed",
            errors == 0,
        ),
    )
