"""trilith compare: several settings of a job learn from one reading of its stream; which is the best."""

from __future__ import annotations

import os
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_codes
from trilith.cli.options import FiguresFile, KeepGoing, MaxExamples, Plain, Quiet
from trilith.cli.report_file import NoReport  # noqa: TC001  # typer reads it

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from trilith.cli.reporter import Reporter
    from trilith.tools.compare.comparison import Contender, Setting
    from trilith.tools.compare.entrants import Look
    from trilith.tools.compare.findings import Findings
    from trilith.tools.compare.learner_server import LearnerServer

# Between two lines of progress; a panel is repainted at every look.
_LINE_EVERY_S = 5.0

Jobs = Annotated[
    list[Path],
    typer.Argument(
        metavar="JOB.yaml…", help="One or more job files on the same stream.", show_default=False
    ),
]
Vary = Annotated[
    list[str] | None,
    typer.Option(
        "--vary",
        metavar="KEY=VALUE,…",
        help="Values of a key of the job file to try, as in model.dim=4,8; may be repeated, for all combinations.",
        show_default=False,
    ),
]
KeepAll = Annotated[
    bool,
    typer.Option(
        "--all", help="Let all learn to the end, those too that fall behind and would not catch up."
    ),
]
Processes = Annotated[
    int | None,
    typer.Option(
        "--processes",
        min=1,
        help="In how many processes settings learn; as many as there are processors, unless told otherwise.",
        show_default=False,
    ),
]
Out = Annotated[
    Path | None,
    typer.Option(
        "--out",
        "--report",
        metavar="FILE",
        help="Write the report, one HTML file, there instead of to runs/JOB/compare.html.",
        show_default=False,
        dir_okay=False,
    ),
]


def compare(
    job_files: Jobs,
    vary: Vary = None,
    keep_all: KeepAll = False,
    processes: Processes = None,
    max_examples: MaxExamples = None,
    json_file: FiguresFile = None,
    out: Out = None,
    no_report: NoReport = False,
    digest: Annotated[
        bool, typer.Option("--digest", help="Hash what each has learned, for --json.")
    ] = False,
    keep_going: KeepGoing = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Compare settings of a job on the same examples, all learning side by side.

    The stream is read once, and each setting comes to the figures that `trilith train` gives it alone, bit for bit. What
    is learned is not kept: the job's store is left alone. Differences have confidence intervals, from the
    same examples for both. A setting that is clearly worse and does not catch up is stopped early, and marked.

    Ctrl-C ends it with the table of what is known by then.

    \b
    Examples:
      trilith compare my-job.yaml --vary model.dim=4,8,16
      trilith compare my-job.yaml --vary model.dim=4,8 --vary tables.default.optimizer.learning_rate=0.05,0.1
      trilith compare my-job.yaml --vary 'model={kind: logistic},{kind: fm, dim: 8}'
      trilith compare old.yaml new.yaml --all --json runs/compare.json
    """
    with exit_codes(", ".join(map(str, job_files))), learner_server(processes) as server:
        from trilith.cli.reporter import reporting
        from trilith.cli.signals import StopOnSignal
        from trilith.tools.compare.contenders import contending, settings_of, variation
        from trilith.tools.compare.findings import findings

        chosen = contending(job_files, [variation(one) for one in vary or ()])
        if len(chosen) < 2:
            raise typer.BadParameter(
                "one setting alone is nothing to compare; add --vary KEY=VALUE,VALUE or another job file"
            )
        settings = settings_of(chosen, max_examples=max_examples, keep_going=keep_going)
        name = settings[0].plan.name
        with StopOnSignal() as signals:
            with reporting(name, plain=plain, quiet=quiet) as reporter:
                contenders = side_by_side(
                    settings,
                    reporter,
                    signals.stop,
                    server,
                    keep_all=keep_all,
                    hashed=digest,
                )
            found = findings(contenders)
            if found is not None:
                title = f"{name}: {len(settings)} settings on {found.best.examples:,} examples"
                if signals.cause:
                    title += f", stopped by {signals.cause}"
                show(title, contenders, found)
                if json_file is not None:
                    _write_json(json_file, contenders, found, [one.changes for one in chosen])
                if not no_report or out is not None:
                    _write_report(out, name, title, contenders, found)
            failure = next((one.error for one in contenders if one.error is not None), None)
            if failure is not None:
                raise failure
    raise typer.Exit(signals.exit_code)


def learner_server(processes: int | None) -> AbstractContextManager[LearnerServer | None]:
    """The process from which learners are forked; nothing where they are to learn in this one."""
    from trilith.tools.compare.learner_server import LearnerServer

    # What they learn from goes through files in memory, which Linux has.
    has_memory_files = hasattr(os, "memfd_create")
    return LearnerServer(processes) if has_memory_files and processes != 1 else nullcontext()


def side_by_side(
    settings: Sequence[Setting],
    reporter: Reporter,
    stop: threading.Event,
    server: LearnerServer | None,
    *,
    keep_all: bool,
    hashed: bool = False,
) -> list[Contender]:
    """Compile, then compare, and tell how it goes. server: forks processes to learn in; None: all learn in this one."""
    from trilith.base.clock import SystemClock
    from trilith.job.warmup import warm_up, warm_up_reading
    from trilith.tools.compare.comparison import alone
    from trilith.tools.compare.comparison import compare as compare_settings
    from trilith.tools.compare.learner_processes import LearnerProcesses
    from trilith.tools.compare.sent_stream import can_be_sent

    reporter.step("compiling (the first time it takes up to a minute)")
    plans = [alone(setting.plan) for setting in settings]
    learners = None
    if server is not None and all(can_be_sent(plan.source) for plan in plans):
        learners = LearnerProcesses(server)
        warm_up_reading(plans[0])
        learners.compile(plans)
    else:
        for plan in plans:
            warm_up(plan, duty="training")
    return compare_settings(
        settings,
        SystemClock(),
        stop,
        keep_all=keep_all,
        hashed=hashed,
        on_look=_telling(reporter),
        processes=learners,
    )


def _telling(reporter: Reporter) -> Callable[[Sequence[Look]], None]:
    """Prints looks at a comparison, and once where memory gets scarce."""
    from trilith.base.clock import SystemClock
    from trilith.cli.reporter import PanelReporter
    from trilith.tools.compare.progress import ComparisonProgress

    every_s = 0.0 if isinstance(reporter, PanelReporter) else _LINE_EVERY_S
    return ComparisonProgress(reporter.step, reporter.say, SystemClock(), every_s).note


def show(title: str, contenders: Sequence[Contender], found: Findings) -> None:
    """Print what was found."""
    from rich.table import Table

    from trilith.cli.terminal.console import console
    from trilith.tools.compare.page import comparison_table, period_table

    screen = console()
    for number, data in enumerate((comparison_table(found), period_table(contenders, found))):
        if not data.rows or len(data.headings) < 2:
            continue
        table = Table(title=data.title if number else title, title_justify="left")
        for place, heading in enumerate(data.headings):
            table.add_column(heading, justify="right" if place else "left")
        for row in data.rows:
            table.add_row(*row)
        screen.print(table)
        if not number:
            screen.print(data.caption, style="dim", soft_wrap=True)
    screen.print(found.verdict, soft_wrap=True)


def _write_json(
    file: Path, contenders: Sequence[Contender], found: Findings, changes: Sequence[Any]
) -> None:
    """Everything that is known. Raises RunError."""
    import json

    from trilith.cli.outcome import outcome
    from trilith.cluster.errors import RunError

    settings = []
    for one in found.contenders:
        run = contenders[one.number]
        settings.append(
            {
                "setting": one.name,
                "changes": {
                    ".".join(map(str, key)): value for key, value in changes[one.number].items()
                },
                "compared": one.to_dict(),
                "alone": outcome(run.plan.name, run.progress, run.metrics, run.digest),
            }
        )
    whole = {"verdict": found.verdict, "level": found.level, "settings": settings}
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(whole, indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        raise RunError(f"{file} could not be written: {error.strerror}") from error


def _write_report(
    asked: Path | None, name: str, title: str, contenders: Sequence[Contender], found: Findings
) -> None:
    from trilith.cli.report_file import write_page
    from trilith.tools.compare.page import comparison_page

    write_page(comparison_page(title, contenders, found), asked, Path("runs", name, "compare.html"))
