"""The report that a training command leaves: where it goes, and what it is made of."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.tools.report import Page
    from trilith.worker.metrics.progressive import ProgressiveMetrics

Report = Annotated[
    Path | None,
    typer.Option(
        "--report",
        metavar="FILE",
        help="Write the report, one HTML file, there instead of to runs/JOB/report.html.",
        show_default=False,
        dir_okay=False,
    ),
]
NoReport = Annotated[
    bool, typer.Option("--no-report", help="Write none.", envvar="TRILITH_NO_REPORT")
]


class ReportFile:
    """The report of one run: told how it goes, then written. Without one, nothing is kept."""

    def __init__(self, job_file: Path, asked: Path | None, *, none: bool = False) -> None:
        """asked: where somebody wants it; None: in the folder of the job's runs, if that can be written.

        none: nobody wants one, unless it was asked for. Raises JobFileError.
        """
        from trilith.job import load_job
        from trilith.tools.report import RunHistory

        self._is_wanted = asked is not None or not none
        self._asked = asked
        # As of now: the file may be another one by the end of the run.
        self._document = load_job(job_file).document if self._is_wanted else None
        self._history = RunHistory()

    def note(self, progress: RunProgress) -> None:
        """Take in how the run stands."""
        self._history.note(progress)

    def write(
        self, plan: Plan, progress: RunProgress, metrics: ProgressiveMetrics, found: dict[str, Any]
    ) -> None:
        """Write it, and print where. found: as cli.outcome has it. Raises RunError where a file that was
        asked for cannot be written.
        """
        import yaml

        from trilith.model.event_time import OffsetClock
        from trilith.tools.report import Run, run_page

        if self._document is None or not metrics.totals().examples:
            return
        settings = self._document.shown(self._document.root)
        clock = plan.examples.event_time
        run = Run(
            name=plan.name,
            metrics=metrics,
            final=progress,
            history=self._history.looks,
            job_text=yaml.safe_dump(settings, sort_keys=False, default_flow_style=None, width=100),
            record_us=clock.step_us if isinstance(clock, OffsetClock) else None,
        )
        page = run_page(run, found)
        write_page(page, self._asked, Path("runs", plan.name, "report.html"))


def write_page(page: Page, asked: Path | None, usual: Path) -> None:
    """Write a report where somebody wants it, or to the usual place if that can be; print where it is.

    Raises RunError where a file that was asked for cannot be written.
    """
    from trilith.tools.report import render_page

    file = asked or usual
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(render_page(page), encoding="utf-8")
    except OSError as error:
        problem = f"{file} could not be written: {error.strerror}"
        if asked is not None:
            raise RunError(problem) from error
        typer.echo(f"no report: {problem}; --report FILE puts it elsewhere", err=True)
    else:
        typer.echo(f"report: {file}")
