"""The `trilith backtest` command: compare online training with periodic retraining on a job's log."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.json_output import write_json_results
from trilith.cli.options import JobFile, KeepGoing, MaxExamples, MetricsFile, Plain, Quiet
from trilith.cli.output_files import check_outputs
from trilith.cli.report_file import NoReport  # noqa: TC001  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cli.reporter import Reporter

# The interval between progress messages in a live panel, and as log lines.
_PANEL_EVERY_S = 0.2
_LINE_EVERY_S = 2.0
_LONGEST_PERIOD_S = 36_500 * 86_400

Every = Annotated[
    str | None,
    typer.Option(
        metavar="DURATION",
        help="The time between retrainings, such as 6h or 7d. Default: 1d, or less if the log is short.",
    ),
]
MaxPeriods = Annotated[
    int, typer.Option(min=1, help="Score at most this many periods, drawn from the whole log.")
]
Report = Annotated[
    Path | None,
    typer.Option(
        "--report",
        "--out",
        metavar="FILE",
        help="Path of the HTML report. Default: runs/JOB/backtest.html.",
        dir_okay=False,
    ),
]


def backtest(
    job_file: JobFile,
    every: Every = None,
    max_periods: MaxPeriods = 30,
    max_examples: MaxExamples = None,
    json_file: MetricsFile = None,
    report: Report = None,
    no_report: NoReport = False,
    keep_going: KeepGoing = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Find out whether online training beats daily retraining on your own log.

    Replays the log with the job's label delay, and scores these methods on the same examples: online training,
    a daily warm start, daily retraining from scratch, and daily LightGBM if the `lightgbm` extra is installed.
    No method sees a label before it arrives. The first period is not scored, and the job's checkpoint store is
    not used. Ctrl-C stops the run and prints the periods scored so far. The exit code is 0 whatever the answer,
    and 2 if the job or its log does not suit a backtest.

    \b
    Examples:
      trilith backtest my-job.yaml
      trilith backtest my-job.yaml --every 7d --json runs/backtest.json
      trilith backtest my-job.yaml --every 1h --max-periods 100
    """
    every_s = None if every is None else _parse_period_s(every)
    with exit_on_error(str(job_file)):
        from trilith.base.clock import SystemClock
        from trilith.cli.compare import print_table
        from trilith.cli.outcome import show_recipe
        from trilith.cli.report_file import write_report_page
        from trilith.cli.reporter import open_reporter
        from trilith.cli.signals import StopOnSignal
        from trilith.cli.terminal.console import make_console
        from trilith.job.model_recipe import explained_decisions
        from trilith.job.warmup import warm_up
        from trilith.tools.backtest import run
        from trilith.tools.backtest.findings import summarize_backtest
        from trilith.tools.backtest.page import backtest_page, backtest_table, backtest_title
        from trilith.tools.backtest.schedule import DEFAULT_PERIODS_S, ScheduleError

        check_outputs(job_file, json_file, report)
        plan, notes = run.backtest_plan(job_file, max_examples=max_examples, keep_going=keep_going)
        with (
            StopOnSignal() as signals,
            open_reporter(plan.name, plain=plain, quiet=quiet) as reporter,
        ):
            reporter.show_step("preparing the models")
            warm_up(plan, duty="training")
            try:
                result = run.run_backtest(
                    plan,
                    SystemClock(),
                    signals.stop,
                    _progress_printer(reporter),
                    every_s=every_s,
                    max_periods=max_periods,
                    lightgbm=_try_import_lightgbm(notes),
                )
            except ScheduleError as error:
                reporter.notify(f"{job_file}: {error}")
                raise typer.Exit(Exit.USAGE) from error

        if result is None:
            typer.echo(f"stopped by {signals.signal_name} before any period was scored", err=True)
            raise typer.Exit(signals.exit_code)
        if signals.signal_name:
            notes.append(f"the backtest was stopped by {signals.signal_name}")
        daily_s = DEFAULT_PERIODS_S[0]
        if every_s is None and result.schedule.every_s < daily_s:
            notes.append("the log is too short for daily retraining; --every sets the period")

        findings = summarize_backtest(result, notes)
        title = backtest_title(plan.name, findings)
        table = backtest_table(findings)
        recipe = explained_decisions(plan.recipe, plan.mode)
        show_recipe(make_console(), recipe)
        print_table(title, table)
        make_console().print(table.caption, style="dim", soft_wrap=True)
        for note in findings.notes:
            typer.echo(f"note: {note}")
        typer.echo(findings.verdict)

        if json_file is not None:
            results = {"job": plan.name, **asdict(findings), "recipe": recipe}
            write_json_results(json_file, json.dumps(results, indent=2))
        if not no_report or report is not None:
            default_path = Path("runs", plan.name, "backtest.html")
            write_report_page(backtest_page(title, findings), report, default_path)
    raise typer.Exit(signals.exit_code)


def _parse_period_s(text: str) -> float:
    from trilith.base.units import parse_duration

    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--every") from error
    if not 0.001 <= seconds <= _LONGEST_PERIOD_S:
        raise typer.BadParameter("it must be from 1ms to 36500d", param_hint="--every")
    return seconds


def _try_import_lightgbm(notes: list[str]) -> Any:
    """Return the LightGBM module. If it cannot be imported, add the reason to `notes` and return None."""
    from trilith.model.errors import MissingExtraError
    from trilith.model.extras import import_extra

    try:
        return import_extra("lightgbm", "lightgbm", "a comparison with boosted trees")
    except MissingExtraError as error:
        notes.append(str(error))
    except (ImportError, OSError) as error:  # its library needs OpenMP, which slim images lack
        notes.append(
            f"LightGBM is installed but was left out, because it cannot be loaded: {error}"
        )
    return None


def _progress_printer(reporter: Reporter) -> Callable[[str], None]:
    """Return a callback that shows a message if the last one is old enough."""
    from trilith.base.clock import SystemClock
    from trilith.cli.reporter import PanelReporter

    every_s = _PANEL_EVERY_S if isinstance(reporter, PanelReporter) else _LINE_EVERY_S
    clock = SystemClock()
    due_s = clock.monotonic_s() + every_s

    def show(message: str) -> None:
        nonlocal due_s
        if (now_s := clock.monotonic_s()) >= due_s:
            due_s = now_s + every_s
            reporter.show_step(message)

    return show
