"""The `trilith demo` command: serve, log, join and train on synthetic traffic in one process."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.options import Plain, Quiet
from trilith.cli.output_files import is_foreign_file, write_output
from trilith.cli.report_file import REPORT_SIGNATURE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.demo.run import DemoResult
    from trilith.demo.summary import Number


_FILES = {"quarantine.jsonl", "summary.json", "report.html"}


def demo(
    seconds: Annotated[float, typer.Option(min=2.0, help="Seconds to run the demo.")] = 60.0,
    out: Annotated[Path, typer.Option(help="Folder for the summary and report.")] = Path(
        "runs/demo"
    ),
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Run a one-minute demo that trains and serves a model on synthetic traffic.

    Simulated visitors see the slates that the model chooses, and click on some items. The model trains on these
    events while it serves. Its clicks are compared with those of random ranking, a frozen copy of the model, and
    an oracle that knows the true preferences. Rare IDs are filtered, idle embeddings expire, and the shard is
    killed once and restored. The demo prints a summary and writes summary.json and report.html. It exits
    with 1 if any example was lost or applied twice.

    \b
    Examples:
      trilith demo
      trilith demo --seconds 20 --out runs/short
    """
    with exit_on_error("demo"):
        code = _run_demo(seconds, out, plain=plain, quiet=quiet)
    raise typer.Exit(code)


def _run_demo(seconds: float, out: Path, *, plain: bool, quiet: bool) -> int:
    from dataclasses import replace
    from tempfile import TemporaryDirectory

    from trilith.base.clock import SystemClock
    from trilith.cli.reporter import open_reporter
    from trilith.cli.run_setup import compile_kernels
    from trilith.cli.signals import StopOnSignal
    from trilith.cli.terminal.console import make_console
    from trilith.demo.findings import exactly_once_tile
    from trilith.demo.job import demo_plan
    from trilith.demo.run import run_demo
    from trilith.demo.summary import summarize

    quarantine = out / "quarantine.jsonl"
    _prepare_output_folder(out)
    quarantine.unlink(missing_ok=True)  # do not append to an earlier run's file
    with StopOnSignal() as signals, TemporaryDirectory(prefix="trilith-demo-") as events:
        with open_reporter(f"demo, {seconds:g} s", plain=plain, quiet=quiet) as reporter:
            plan = demo_plan(Path(events))
            plan = replace(plan, train=replace(plan.train, quarantine=quarantine))
            compile_kernels(plan, reporter)
            seen = run_demo(
                plan,
                Path(events),
                seconds=seconds,
                clock=SystemClock(),
                stop=signals.stop,
                on_start=lambda loop: reporter.notify(
                    f"status page: {loop.page_url}\nserving on {loop.address}; ps-admin reaches it at "
                    f"{loop.admin_address}"
                ),
                on_progress=reporter.show_progress,
                notify=reporter.notify,
            )
            reporter.show_step("writing the report")
            summary = summarize(seen)
            report = _write_results(out, seen, summary)
        screen = make_console()
        screen.print(_summary_table(summary, seen.errors))
        for table in (_findings_table(summary), _next_steps_table()):
            screen.print()
            screen.print(table)
        screen.print(f"\nreport: {report}", soft_wrap=True)
        if exactly_once_tile(summary).good is False:
            return Exit.FAILED
        return signals.exit_code


def _prepare_output_folder(out: Path) -> None:
    """Create the output folder. Reject one that contains anything but the files of an earlier demo."""
    try:
        out.mkdir(parents=True, exist_ok=True)
        names = {file.name for file in out.iterdir()}
    except OSError as error:
        raise typer.BadParameter(f"{out} cannot be written: {error.strerror}") from error
    is_own = "summary.json" in names and not is_foreign_file(out / "summary.json", '"oracle_auc"')
    is_own &= not is_foreign_file(out / "report.html", REPORT_SIGNATURE)
    if others := sorted(names - _FILES if is_own else names):
        raise typer.BadParameter(f"{out} is not empty: it has {others[0]}; give --out a new folder")


def _write_results(out: Path, seen: DemoResult, summary: Mapping[str, Number]) -> Path:
    import json
    import platform

    from trilith.base.machine import available_cpus
    from trilith.demo.page import demo_page
    from trilith.tools.report.page import render_page

    write_output(out / "summary.json", json.dumps(summary, indent=2) + "\n")
    report = out / "report.html"
    machine = f"Run on {available_cpus()} cores, Python {platform.python_version()}"
    write_output(report, render_page(demo_page(seen, summary, machine)))
    return report


def _findings_table(summary: Mapping[str, Number]) -> Any:
    from rich.table import Table
    from rich.text import Text

    from trilith.demo.findings import finding_tiles

    marks = {None: Text(""), True: Text("ok", "green"), False: Text("FAILED", "red")}
    table = Table(title="what the system did", title_justify="left", show_header=False, box=None)
    table.add_column(style="dim", no_wrap=True)
    table.add_column(max_width=80)
    for finding in finding_tiles(summary):
        text = Text.assemble((finding.value, "bold"), f": {finding.note} ", marks[finding.good])
        table.add_row(finding.name, text)
    return table


def _next_steps_table() -> Any:
    from rich.table import Table

    from trilith.demo.findings import NEXT_STEPS

    table = Table(title="what to try next", title_justify="left", show_header=False, box=None)
    table.add_column(style="bold", no_wrap=True)
    for row in NEXT_STEPS:
        table.add_row(*row)
    return table


def _summary_table(summary: Mapping[str, Number], errors: Mapping[str, int]) -> Any:
    from rich.table import Table

    from trilith.base import formatting

    table = Table(title="demo", title_justify="left", show_header=False)
    table.add_column(style="dim")
    table.add_column(justify="right")
    table.add_row("examples", f"{summary['examples']:,}")
    table.add_row("examples/s", f"{summary['examples_per_s']:,.0f}")
    for label, name in (
        ("progressive AUC", "auc"),
        ("  oracle", "oracle_auc"),
        ("last quarter's AUC", "last_quarter_auc"),
        ("  oracle", "last_quarter_oracle_auc"),
        ("progressive log loss", "log_loss"),
        ("normalized entropy", "normalized_entropy"),
        ("calibration", "calibration"),
    ):
        table.add_row(label, formatting.format_metric(summary[name]))
    table.add_row("staleness p50", formatting.format_seconds(summary["staleness_p50_s"]))
    table.add_row("staleness p99", formatting.format_seconds(summary["staleness_p99_s"]))
    for label, name in (
        ("rows", "rows"),
        ("rows admitted", "rows_admitted"),
        ("rows expired", "rows_expired"),
        ("records quarantined", "quarantined"),
        ("predict requests", "predict_requests"),
    ):
        table.add_row(label, f"{summary[name]:,}")
    table.add_row("predict p50", f"{formatting.format_metric(summary['predict_p50_ms'], 2)} ms")
    table.add_row("predict p99", f"{formatting.format_metric(summary['predict_p99_ms'], 2)} ms")
    table.add_row("predict errors", f"{summary['predict_errors']:,}")
    for name, count in errors.items():
        table.add_row(f"  {name}", f"{count:,}")
    return table
