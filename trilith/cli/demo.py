"""The `trilith demo` command: catch up on a synthetic history, then serve and train live."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.options import Plain, Quiet
from trilith.cli.output_files import is_foreign_file, write_output
from trilith.cli.report_file import REPORT_SIGNATURE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cli.reporter import Reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.demo.run import DemoResult
    from trilith.demo.summary import Number
    from trilith.worker.metrics.progress import RunProgress


# The files that a demo writes to its output folder.
_FILES = {"quarantine.jsonl", "summary.json", "report.html"}
_SECONDS = 15.0
_HISTORY_EVENTS = 3_200_000
_COLUMNS = 100


def demo(
    seconds: Annotated[
        float, typer.Option(min=2.0, help="Seconds to run the simulated site, after the history.")
    ] = _SECONDS,
    history: Annotated[
        int | None,
        typer.Option(
            min=1_000,
            max=100_000_000,
            metavar="N",
            help=f"Number of events in the history. Default: {_HISTORY_EVENTS:,}, or proportionally fewer "
            f"if --seconds is below {_SECONDS:g}.",
        ),
    ] = None,
    out: Annotated[Path, typer.Option(help="Folder for the summary and report.")] = Path(
        "runs/demo"
    ),
    cluster: Annotated[
        Literal["local"] | None,
        typer.Option(help="Run two shards, two workers and two replicas on a private Ray cluster."),
    ] = None,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Run a one-minute demo that trains and serves a model on synthetic traffic.

    One job catches up on a week of a simulated site's history, while it filters rare IDs and expires idle
    embeddings. It then goes live: visitors see the slates that the model chooses, new items appear, and the
    model trains on the clicks while it serves. The shard is killed once and restored. The demo prints its
    findings and writes summary.json and report.html. It exits with 1 if any example was lost or applied twice.

    \b
    Examples:
      trilith demo
      trilith demo --seconds 5 --out runs/short
      trilith demo --cluster local --seconds 600
    """
    events = history or round(_HISTORY_EVENTS * min(1.0, seconds / _SECONDS))
    with exit_on_error("demo"):
        code = _run_demo(seconds, events, out, cluster, plain=plain, quiet=quiet)
    raise typer.Exit(code)


def _run_demo(
    seconds: float, events: int, out: Path, cluster: str | None, *, plain: bool, quiet: bool
) -> int:
    from tempfile import TemporaryDirectory

    from trilith.cli.reporter import open_reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.demo.findings import exactly_once_tile
    from trilith.demo.summary import summarize

    quarantine = out / "quarantine.jsonl"
    _prepare_output_folder(out)
    quarantine.unlink(missing_ok=True)  # do not append to an earlier run's file

    with StopOnSignal() as signals, TemporaryDirectory(prefix="trilith-demo-") as folder:
        with open_reporter("demo", plain=plain, quiet=quiet) as reporter:
            result = _run_phases(
                seconds, events, Path(folder), quarantine, reporter, signals, cluster
            )
            reporter.show_step("writing the report")
            summary = summarize(result)
            report = _write_results(out, result, summary)
        _print_results(summary, result.errors, report)
        if exactly_once_tile(summary).good is False:  # None is no verdict
            return Exit.FAILED
        return signals.exit_code


def _run_phases(
    seconds: float,
    events: int,
    folder: Path,
    quarantine: Path,
    reporter: Reporter,
    signals: StopOnSignal,
    cluster: str | None,
) -> DemoResult:
    from dataclasses import replace
    from itertools import count

    from trilith.base.clock import SystemClock
    from trilith.base.jit.compilation import on_first_compile
    from trilith.base.log_format import is_json_logging
    from trilith.base.units import RoutineMessage
    from trilith.cli.run_setup import compile_kernels
    from trilith.demo.history import History, write_history
    from trilith.demo.job import demo_cluster_job, demo_plan
    from trilith.demo.run import Demo
    from trilith.demo.site import ClickModel

    click_model = ClickModel()
    phase_numbers = count(1)

    def show_phase(title: str) -> None:
        reporter.notify(RoutineMessage(f"━━ {next(phase_numbers)}. {title} ".ljust(80, "━")))

    def show_progress(progress: RunProgress) -> None:
        # People see clicks per request and staleness only in the findings, so that each has one definition.
        brief = replace(progress, loop={}, staleness_s=None)
        reporter.show_progress(progress if is_json_logging() else brief)

    show_phase(f"Generate a week of history: {events:,} events")
    history = History(events)
    write_history(history, click_model, folder)
    with on_first_compile(lambda message: reporter.notify(RoutineMessage(message))):
        plan = demo_plan(folder, history)
        plan = replace(plan, train=replace(plan.train, quarantine=quarantine))
        compile_kernels(plan, reporter)

    phases = Demo(
        history,
        click_model,
        clock=SystemClock(),
        stop=signals.stop,
        on_phase=show_phase,
        on_progress=show_progress,
        notify=reporter.notify,
    )
    if cluster is None or signals.stop.is_set():
        return phases.run(plan, folder, seconds)

    from trilith.cluster.fleet.ray.launch import launch_job
    from trilith.ps.store.resume import ResumeSpec

    show_phase("Start Ray, with two shards, two workers and two replicas")
    job = demo_cluster_job(folder, history)
    with launch_job(
        job, cluster, wanted=ResumeSpec(), notify=reporter.notify, step=reporter.show_step
    ) as run:
        return phases.run(plan, folder, seconds, run)


def _prepare_output_folder(out: Path) -> None:
    """Create the output folder. Reject one that contains anything but the files of an earlier demo."""
    try:
        out.mkdir(parents=True, exist_ok=True)
        names = {file.name for file in out.iterdir()}
    except OSError as error:
        raise typer.BadParameter(f"{out} cannot be written: {error.strerror}") from error

    is_earlier_demo = (
        "summary.json" in names
        and not is_foreign_file(out / "summary.json", '"oracle_auc"')
        and not is_foreign_file(out / "report.html", REPORT_SIGNATURE)
    )
    others = sorted(names - _FILES if is_earlier_demo else names)
    if others:
        raise typer.BadParameter(f"{out} is not empty: it has {others[0]}; give --out a new folder")


def _write_results(out: Path, result: DemoResult, summary: Mapping[str, Number]) -> Path:
    import json
    import platform

    from trilith.base.machine import available_cpus
    from trilith.demo.page import demo_page
    from trilith.tools.report.page import render_page

    write_output(out / "summary.json", json.dumps(summary, indent=2) + "\n")
    report = out / "report.html"
    machine = f"Run on {available_cpus()} cores, Python {platform.python_version()}"
    write_output(report, render_page(demo_page(result, summary, machine)))
    return report


def _print_results(summary: Mapping[str, Number], errors: Mapping[str, int], report: Path) -> None:
    from rich.table import Table
    from rich.text import Text

    from trilith.cli.terminal.console import make_console
    from trilith.demo.findings import NEXT_STEPS, finding_tiles, headline

    marks = {None: Text(""), True: Text("ok", "green"), False: Text("FAILED", "red")}
    findings = Table(show_header=False, box=None, pad_edge=False)
    for style in ("dim", "bold", ""):
        findings.add_column(style=style, no_wrap=True)
    findings.add_column()
    for tile in finding_tiles(summary):
        findings.add_row(tile.name, tile.value, marks[tile.good], tile.note)
    for name, count in errors.items():
        findings.add_row("Failed calls", f"{count:,}", "", name)

    steps = Table("What to try next", "", box=None, pad_edge=False)
    for row in NEXT_STEPS:
        steps.add_row(*row)

    screen = make_console()
    for part in (Text(headline(summary).text, "bold"), findings, steps):
        screen.print()
        screen.print(part, width=_COLUMNS)
    screen.print(f"\nreport: {report}", soft_wrap=True)
