"""Format the metrics of a closed loop. `ps-admin` imports this module, so it must not import numpy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting

if TYPE_CHECKING:
    from collections.abc import Mapping

SOURCE_HEADINGS = ("source", "impressions", "clicks", "click rate")


def format_loop_metrics(metrics: Mapping[str, float | None]) -> list[tuple[str, str, str]]:
    """Format a closed loop's metrics as (name, value, note). Other jobs have none."""
    rows = []
    for name, style in (
        ("value_per_request", ",.4g"),
        ("clicks_per_request", "#.3g"),
        ("top_item_share", ".0%"),
        ("effective_items", ",.1f"),
    ):
        if f"loop_{name}" in metrics:
            recent, total = (
                formatting.UNKNOWN if value is None else format(value, style)
                for value in (metrics[f"loop_recent_{name}"], metrics[f"loop_{name}"])
            )
            rows.append((name.replace("_", " "), recent, f"recently; {total} overall"))
    if pending := metrics.get("loop_pending_requests"):
        rows.append(("pending requests", f"{pending:,.0f}", "await a late label"))

    if (lift := metrics.get("loop_lift")) is not None:
        low = metrics["loop_lift_low"]
        high = metrics["loop_lift_high"]
        note = f"overall; 95% interval {low:+.0%} to {high:+.0%}"
        rows.append(("lift over random", f"{lift:+.0%}", note))
    elif "loop_lift" in metrics:
        rows.append(("lift over random", formatting.UNKNOWN, "needs more random traffic"))

    if (coverage := metrics.get("loop_coverage")) is not None:
        note = f"of {metrics['loop_catalog_items']:,.0f} items shown"
        rows.append(("catalog coverage", f"{coverage:.1%}", note))
    if (wait_s := metrics.get("loop_new_item_wait_p50_s")) is not None:
        note = f"median; p90 {formatting.format_seconds(metrics['loop_new_item_wait_p90_s'])}"
        rows.append(("new item wait", formatting.format_seconds(wait_s), note))
    return rows


def candidate_source_counts(metrics: Mapping[str, float | None]) -> list[tuple[str, float, float]]:
    """Return the name, impressions and clicks of each candidate source, the most shown first."""
    prefix = "loop_impressions_from_"
    sources = []
    for key, impressions in metrics.items():
        if key.startswith(prefix):
            name = key.removeprefix(prefix)
            clicks = metrics[f"loop_clicks_from_{name}"]
            sources.append((name, impressions or 0.0, clicks or 0.0))
    return sorted(sources, key=lambda source: (-source[1], source[0]))


def candidate_source_rows(metrics: Mapping[str, float | None]) -> list[tuple[str, str, str, str]]:
    """Format the candidate sources as rows under SOURCE_HEADINGS."""
    return [
        (
            name.replace("_", " "),
            f"{shown:,.0f}",
            f"{clicks:,.0f}",
            formatting.format_metric(clicks / shown if shown else None),
        )
        for name, shown, clicks in candidate_source_counts(metrics)
    ]
