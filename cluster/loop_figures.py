"""Format the metrics of a closed loop. `ps-admin` imports this module, so it must not import numpy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting

if TYPE_CHECKING:
    from collections.abc import Mapping


def loop_figures(metrics: Mapping[str, float | None]) -> list[tuple[str, str, str]]:
    """Format a closed loop's metrics as (name, value, note). Other jobs have none."""
    found = []
    for name, style in (
        ("clicks_per_request", "#.3g"),
        ("top_item_share", ".0%"),
        ("effective_items", ",.1f"),
    ):
        if f"loop_{name}" in metrics:
            recent, total = (
                formatting.UNKNOWN if value is None else format(value, style)
                for value in (metrics[f"loop_recent_{name}"], metrics[f"loop_{name}"])
            )
            found.append((name.replace("_", " "), recent, f"recently; {total} overall"))
    if (lift := metrics.get("loop_lift")) is not None:
        low, high = metrics["loop_lift_low"], metrics["loop_lift_high"]
        note = f"overall; 95% interval {low:+.0%} to {high:+.0%}"
        found.append(("lift over random", f"{lift:+.0%}", note))
    elif "loop_lift" in metrics:
        found.append(("lift over random", formatting.UNKNOWN, "needs more random traffic"))
    return found
