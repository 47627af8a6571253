"""The demo's HTML report."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.demo.findings import NEXT_STEPS, finding_tiles, headline
from trilith.demo.job import CLUSTER_JOB_TEXT, JOB_TEXT
from trilith.demo.plots import demo_plots
from trilith.demo.run import SPEED
from trilith.tools.report.page import DataTable, Page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.demo.run import DemoResult
    from trilith.demo.summary import Number


def demo_page(result: DemoResult, summary: Mapping[str, Number], machine: str) -> Page:
    """Build the report of a demo run. `machine` briefly describes the hardware."""
    steps = tuple((f"{name} – {purpose}",) for name, purpose in NEXT_STEPS)
    return Page(
        title="Trilith demo",
        subtitle=(
            "A factorization machine trains on a simulated site's past week. It then ranks the site's feed, "
            f"and keeps training on the clicks. Each live second is {SPEED / 60:g} minutes on the site. "
            f"{machine}."
        ),
        verdict=headline(summary),
        tiles=finding_tiles(summary),
        plots=demo_plots(result),
        tables=(DataTable("What to try next", "", ("",), steps),),
        metrics=(),
        sources=(
            ("The job file", CLUSTER_JOB_TEXT if result.on_cluster else JOB_TEXT),
            ("summary.json", json.dumps(summary, indent=2)),
        ),
    )
