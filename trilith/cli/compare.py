"""The `trilith compare` command: train several configurations in one pass over a stream."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.json_output import write_json_results
from trilith.cli.options import KeepGoing, MaxExamples, MetricsFile, Plain, Quiet
from trilith.cli.output_files import check_outputs
from trilith.cli.report_file import NoReport, write_report_page

if TYPE_CHECKING:
    import threading
    from collections.abc import Sequence
    from contextlib import AbstractContextManager

    from trilith.cli.reporter import Reporter
    from trilith.tools.compare.comparison import TrialConfig, TrialResult
    from trilith.tools.compare.findings import Findings
    from trilith.tools.compare.learner_server import LearnerServer
    from trilith.tools.report.page import DataTable

# The interval between progress lines. A live panel is refreshed at every poll instead.
_LINE_EVERY_S = 5.0

Jobs = Annotated[
    list[Path],
    typer.Argument(metavar="JOB.yaml…", help="Job files that read the same data."),
]
Vary = Annotated[
    list[str] | None,
    typer.Option(
        "--vary",
        metavar="KEY=VALUE,…",
        help="A job file key and the values to try, such as model.dim=4,8. Repeat to try all combinations.",
    ),
]
KeepAll = Annotated[
    bool,
    typer.Option("--all", help="Disable early stopping, and train every configuration to the end."),
]
Processes = Annotated[
    int | None,
    typer.Option(
        "--processes", min=1, help="Number of training processes. Default: the number of CPUs."
    ),
]
Out = Annotated[
    Path | None,
    typer.Option(
        "--out",
        "--report",
        metavar="FILE",
        help="Path of the HTML report. Default: runs/JOB/compare.html.",
        dir_okay=False,
    ),
]


def compare(
    job_files: Jobs,
    vary: Vary = None,
    keep_all: KeepAll = False,
    processes: Processes = None,
    max_examples: MaxExamples = None,
    json_file: MetricsFile = None,
    out: Out = None,
    no_report: NoReport = False,
    digest: Annotated[
        bool,
        typer.Option("--digest", help="Add a hash of each model's weights to the --json output."),
    ] = False,
    keep_going: KeepGoing = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Train several configurations of a job on the same data, and compare their metrics.

    The data is read once, and each configuration gets exactly the metrics that `trilith train` would report.
    Differences come with paired confidence intervals. A configuration that is clearly worse and not improving
    is stopped early and marked. The trained models are not saved. Ctrl-C stops the run and prints the results
    so far.

    \b
    Examples:
      trilith compare my-job.yaml --vary model.dim=4,8,16
      trilith compare my-job.yaml --vary model.dim=4,8 --vary tables.default.optimizer.learning_rate=0.05,0.1
      trilith compare my-job.yaml --vary 'model={kind: logistic},{kind: fm, dim: 8}'
      trilith compare old.yaml new.yaml --all --json runs/compare.json
    """
    with exit_on_error(", ".join(map(str, job_files))), open_learner_server(processes) as server:
        from trilith.cli.reporter import open_reporter
        from trilith.cli.signals import StopOnSignal
        from trilith.tools.compare.configurations import (
            job_variants,
            parse_variation,
            trial_configs,
        )
        from trilith.tools.compare.findings import rank_trials
        from trilith.tools.compare.page import comparison_page

        for job_file in job_files:
            check_outputs(job_file, json_file, out)
        variants = job_variants(job_files, [parse_variation(option) for option in vary or ()])
        if len(variants) < 2:
            raise typer.BadParameter(
                "there is only one configuration to compare; add --vary KEY=VALUE,VALUE or another job "
                "file"
            )
        settings = trial_configs(variants, max_examples=max_examples, keep_going=keep_going)
        name = settings[0].plan.name

        with StopOnSignal() as signals:
            with open_reporter(name, plain=plain, quiet=quiet) as reporter:
                trials = run_comparison(
                    settings,
                    reporter,
                    signals.stop,
                    server,
                    keep_all=keep_all,
                    hashed=digest,
                )

            findings = rank_trials(trials)
            if findings is not None:
                title = f"{name}: {len(settings)} settings on {findings.best.examples:,} examples"
                if signals.signal_name:
                    title += f", stopped by {signals.signal_name}"
                print_comparison(title, trials, findings)
                if json_file is not None:
                    _write_json(
                        json_file, trials, findings, [variant.changes for variant in variants]
                    )
                if not no_report or out is not None:
                    default_path = Path("runs", name, "compare.html")
                    write_report_page(comparison_page(title, trials, findings), out, default_path)

            failure = next((trial.error for trial in trials if trial.error is not None), None)
            if failure is not None:
                raise failure
    raise typer.Exit(signals.exit_code)


def open_learner_server(processes: int | None) -> AbstractContextManager[LearnerServer | None]:
    """Return a context manager for the server that forks training processes, or one that yields None."""
    from trilith.base.system import has_memory_files
    from trilith.tools.compare.learner_server import LearnerServer

    # Batches reach the learners through memory files, which need Linux.
    return LearnerServer(processes) if has_memory_files() and processes != 1 else nullcontext()


def run_comparison(
    settings: Sequence[TrialConfig],
    reporter: Reporter,
    stop: threading.Event,
    server: LearnerServer | None,
    *,
    keep_all: bool,
    hashed: bool = False,
) -> list[TrialResult]:
    """Compile the kernels, then train all configurations on one stream. Without `server`, use this process.

    keep_all: Stop no configuration early.
    hashed: Add a hash of each model's weights to its result.
    """
    from trilith.base.clock import SystemClock
    from trilith.cli.reporter import PanelReporter
    from trilith.job.warmup import warm_up, warm_up_reading
    from trilith.tools.compare.comparison import compare_trials, training_only_plan
    from trilith.tools.compare.learner_processes import LearnerProcesses
    from trilith.tools.compare.progress import ComparisonProgress
    from trilith.tools.compare.sent_stream import is_shareable_source

    reporter.show_step("preparing the models")
    plans = [training_only_plan(setting.plan) for setting in settings]
    learners = None
    if server is not None and all(is_shareable_source(plan.source) for plan in plans):
        learners = LearnerProcesses(server)
        warm_up_reading(plans[0])
        learners.compile(plans)
    else:
        for plan in plans:
            warm_up(plan, duty="training")

    every_s = 0.0 if isinstance(reporter, PanelReporter) else _LINE_EVERY_S
    progress = ComparisonProgress(reporter.show_step, reporter.notify, SystemClock(), every_s)
    return compare_trials(
        settings,
        SystemClock(),
        stop,
        keep_all=keep_all,
        hashed=hashed,
        on_progress=progress.record,
        processes=learners,
    )


def print_comparison(title: str, trials: Sequence[TrialResult], findings: Findings) -> None:
    from trilith.cli.terminal.console import make_console
    from trilith.tools.compare.page import comparison_table, period_table

    screen = make_console()
    overall = comparison_table(findings)
    if _has_values(overall):
        print_table(title, overall)
        screen.print(overall.caption, style="dim", soft_wrap=True)

    by_period = period_table(trials, findings)
    if _has_values(by_period):
        print_table(by_period.title, by_period)
    screen.print(findings.verdict, soft_wrap=True)


def _has_values(table: DataTable) -> bool:
    """Return whether a table has any cells besides the names of its rows."""
    return bool(table.rows) and len(table.headings) > 1


def print_table(title: str, data: DataTable) -> None:
    """Print a report's table on standard output, without its caption."""
    from rich.table import Table

    from trilith.cli.terminal.console import make_console

    table = Table(title=title, title_justify="left")
    for index, heading in enumerate(data.headings):
        table.add_column(heading, justify="right" if index else "left")
    for row in data.rows:
        table.add_row(*row)
    make_console().print(table)


def _write_json(
    file: Path, trials: Sequence[TrialResult], findings: Findings, changes: Sequence[Any]
) -> None:
    """Write the findings. `trials` and `changes`, the job keys that each one varies, are indexed by its number."""
    from trilith.tools.report.outcome import run_results

    settings = []
    for contender in findings.contenders:
        run = trials[contender.number]
        changed_keys = changes[contender.number]
        settings.append(
            {
                "setting": contender.name,
                "changes": {".".join(map(str, key)): value for key, value in changed_keys.items()},
                "compared": asdict(contender),
                "alone": run_results(run.plan.name, run.progress, run.metrics, run.digest),
            }
        )

    results = {
        "verdict": findings.verdict,
        "level": findings.level,
        "loss_name": findings.loss_name,
        "settings": settings,
    }
    write_json_results(file, json.dumps(results, indent=2))
