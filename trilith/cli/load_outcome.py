"""The output of `trilith load`: progress, results and the HTML report.

A ramp tests several request rates, one per step, and a plain test has a single step. A step `holds` if enough of its
requests met the deadline. `ramp` is that percentage, or None for a plain test.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import numpy as np
import typer
from rich.table import Table

from trilith.base import formatting
from trilith.cli.output_files import write_output
from trilith.cli.terminal.console import make_console
from trilith.tools.load.open_loop import OK
from trilith.tools.load.page import build_load_test_report, format_milliseconds
from trilith.tools.report.page import render_page

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.tools.load.open_loop import LoadSettings, Recording
    from trilith.tools.load.ramp import RampStep
    from trilith.tools.load.summary import LoadSummary

# The time window that the progress line covers.
_RECENT_S = 2.0


def format_progress(settings: LoadSettings, now_s: float, recording: Recording) -> str:
    """Return a progress line for the requests that were due in the last two seconds, and have completed."""
    begin, end = np.searchsorted(recording.due_s, [now_s - _RECENT_S, now_s]).tolist()
    statuses = np.array(recording.statuses[begin:end])
    took_ms = (recording.ended_s - recording.due_s)[begin:end][statuses == OK] * 1e3
    p99 = float(np.percentile(took_ms, 99)) if len(took_ms) else None
    is_completed = statuses != ""  # a pending request has no status
    failed = np.count_nonzero(is_completed & (statuses != OK))

    duration = formatting.format_elapsed(settings.duration_s)
    elapsed = formatting.format_elapsed(max(now_s, 0.0))
    return (
        f"{settings.rate_per_s:,.4g}/s for {duration}, {elapsed} so far: "
        f"p99 {format_milliseconds(p99)}, {failed:,} failed"
    )


def write_report(file: Path, step: RampStep, target: Sequence[str]) -> None:
    title = f"{formatting.format_count(step.load.requests, 'request')} to {', '.join(target)}"
    write_output(file, render_page(build_load_test_report(step.recording, step.load, title)))


def print_load_results(
    steps: Sequence[RampStep], chosen: RampStep, ramp: float | None, *, as_json: bool
) -> None:
    """Print the results of a load test. For a ramp, also print every step and the highest passing rate."""
    if as_json:
        results = chosen.load.as_json()
        if ramp is not None:
            results["highest_per_s"] = chosen.rate_per_s if chosen.holds else None
            results["ramp"] = [
                {"rate_per_s": step.rate_per_s, "holds": step.holds, **step.load.as_json()}
                for step in steps
            ]
        typer.echo(json.dumps(results, indent=2))
        return

    screen = make_console()
    if ramp is not None:
        screen.print(_ramp_table(steps))
        highest = f"{chosen.rate_per_s:,.4g}/s" if chosen.holds else "no rate that was tried"
        screen.print(f"highest rate at which {ramp:g} % of requests meet the deadline: {highest}")
    screen.print(_results_table(chosen.load))
    for status, fault in chosen.load.faults.items():
        screen.print(f"{status}: {fault}", style="dim")

    # The warning of a failed step comes first, because it may explain the ramp's limit.
    warning = next(
        (step.load.warning for step in steps if not step.holds and step.load.warning), ""
    )
    if message := warning or chosen.load.warning:
        typer.echo(message, err=True)


def _ramp_table(steps: Sequence[RampStep]) -> Table:
    table = Table("requests/s", "in time", "p50", "p99", "")
    for column in table.columns[:4]:
        column.justify = "right"
    for step in sorted(steps, key=lambda step: step.rate_per_s):
        share = step.load.success_count / max(step.load.requests, 1)
        p50, p99 = (format_milliseconds(step.load.latency_ms.get(name)) for name in ("p50", "p99"))
        table.add_row(
            f"{step.rate_per_s:,.4g}", f"{share:.2%}", p50, p99, "holds" if step.holds else ""
        )
    return table


def _results_table(load: LoadSummary) -> Table:
    table = Table(show_header=False)
    table.add_column(style="dim")
    table.add_column(justify="right")

    table.add_row("requests", f"{load.requests:,}")
    table.add_row("asked", formatting.format_rate(load.asked_per_s))
    table.add_row("answered", formatting.format_rate(load.answered_per_s))
    for name, value in load.latency_ms.items():
        table.add_row(f"latency {name.replace('_', '.')}", format_milliseconds(value))
    table.add_row("failed", f"{sum(load.failed.values()):,}")
    for status, number in load.failed.items():
        table.add_row(f"  {status}", f"{number:,}")

    if load.epochs is not None:
        table.add_row("age of the weights p50", formatting.format_elapsed(load.staleness_s["p50"]))
        table.add_row("  max", formatting.format_elapsed(load.staleness_s["max"]))
        table.add_row("newest trained event", formatting.format_timestamp(load.newest_event_ts_us))
        table.add_row("model", ", ".join(load.models))
        table.add_row("epochs", "{:,} to {:,}".format(*load.epochs))
        table.add_row("unknown IDs per response", f"{load.unknown_ids:,.0f}")
    return table
