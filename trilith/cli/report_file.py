"""Collect and write the HTML report of a training command."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.output_files import is_foreign_file, write_output
from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.tools.report.page import Page
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# The reports of all releases have this text near their start.
REPORT_SIGNATURE = 'initial-scale=1">\n<meta name="color-scheme" content="light dark">\n<title>'

Report = Annotated[
    Path | None,
    typer.Option(
        "--report",
        metavar="FILE",
        help="Path of the HTML report. Default: runs/JOB/report.html.",
        dir_okay=False,
    ),
]
NoReport = Annotated[
    bool,
    typer.Option("--no-report", help="Do not write an HTML report.", envvar="TRILITH_NO_REPORT"),
]


class ReportFile:
    """Records a run's progress and writes its HTML report."""

    def __init__(
        self, job_file: Path, requested: Path | None, *, is_disabled: bool = False
    ) -> None:
        """Prepare the report. Raises JobFileError.

        requested: The report's path. If None, use runs/JOB/report.html if that is writable.
        is_disabled: Write no report unless `requested` is given.
        """
        from trilith.job import load_job
        from trilith.tools.report.run import RunHistory

        is_wanted = requested is not None or not is_disabled
        self._requested = requested
        # Read the job file now, because it may change during the run.
        self._document = load_job(job_file).document if is_wanted else None
        self._history = RunHistory()

    def record(self, progress: RunProgress) -> None:
        self._history.record(progress)

    def write(
        self,
        plan: ModelSpec,
        progress: RunProgress,
        metrics: ProgressiveMetrics,
        results: dict[str, Any],
    ) -> None:
        """Write the run's HTML report and print its path. `results` comes from run_results()."""
        import yaml

        from trilith.job.schema.secret_keys import without_secrets
        from trilith.model.assembly.event_time import OffsetClock
        from trilith.tools.report.run import Run
        from trilith.tools.report.run_page import build_run_report

        has_nothing_to_report = metrics.is_empty and not progress.already_trained
        if self._document is None or has_nothing_to_report:
            return

        settings = without_secrets(self._document.redact(self._document.root))
        clock = plan.examples.event_time
        run = Run(
            name=plan.name,
            metrics=metrics,
            final=progress,
            history=self._history.samples,
            job_text=yaml.safe_dump(settings, sort_keys=False, default_flow_style=None, width=100),
            record_us=clock.step_us if isinstance(clock, OffsetClock) else None,
        )
        page = build_run_report(run, results)
        write_report_page(page, self._requested, Path("runs", plan.name, "report.html"))


def write_report_page(page: Page, requested: Path | None, default_path: Path) -> None:
    """Write a report to `requested`, or else to `default_path`, and print its path.

    Raises RunError if `requested` is not writable. If `default_path` is not writable, only prints a warning.
    """
    from trilith.tools.report.page import render_page

    file = requested or default_path
    try:
        if requested is None and is_foreign_file(file, REPORT_SIGNATURE):
            raise RunError(f"{file} exists and is not a Trilith report")  # noqa: TRY301
        write_output(file, render_page(page))
    except RunError as error:
        if requested is not None:
            raise
        typer.echo(f"no report: {error}; --report FILE puts it elsewhere", err=True)
    else:
        typer.echo(f"report: {file}")
