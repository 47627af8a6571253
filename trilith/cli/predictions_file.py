"""The `--predictions` option of `trilith train`."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Self

import typer

from trilith.base import formatting
from trilith.cli.output_files import check_not_input
from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from trilith.job import LoadedJob
    from trilith.job.plan import Plan
    from trilith.tools.scoring.progressive import ProgressivePredictions
    from trilith.worker.accounting.ledger import ScoreObserver
    from trilith.worker.metrics.progress import RunProgress

Predictions = Annotated[
    Path | None,
    typer.Option(
        "--predictions",
        metavar="FILE",
        help="Write the predictions that the metrics score to this file (.csv, .jsonl or .parquet), with "
        "the columns of `trilith score`.",
        dir_okay=False,
    ),
]


def check_predictions_option(file: Path | None, *, on_cluster: bool) -> None:
    """Raise BadParameter if the option cannot be used, whatever the job is."""
    if file is None:
        return
    from trilith.tools.scoring.prediction_file import SUFFIXES

    if file.suffix not in SUFFIXES:
        raise typer.BadParameter(f"--predictions {file} must end with one of {', '.join(SUFFIXES)}")
    if on_cluster:
        raise typer.BadParameter(
            "--predictions needs the workers in this process; leave out --cluster or --predictions"
        )


class PredictionsFile:
    """Collects a run's predictions and writes them to `file`. Does nothing if `file` is None."""

    def __init__(self, job_file: Path, plan: Plan, file: Path | None) -> None:
        """Check that the file can be written. Raises JobFileError, BadParameter or RunError."""
        self._file = file
        sampling = plan.examples.sampling
        self._is_sampled = sampling is not None and sampling.rate < 1
        self._cleanup = ExitStack()
        self._collected: ProgressivePredictions | None = None
        if file is None:
            return
        from trilith.job import load_job
        from trilith.job.schema.compatibility import require_compatible
        from trilith.tools.scoring.progressive import ProgressivePredictions

        job = load_job(job_file)
        require_compatible(job.document, "--predictions")
        _check_path(job, file)
        folder = self._cleanup.enter_context(TemporaryDirectory(prefix="trilith-"))
        self._collected = ProgressivePredictions(job, plan, Path(folder, "predictions"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    @property
    def on_scored(self) -> ScoreObserver | None:
        return None if self._collected is None else self._collected.add

    def check_resumed(self, progress: RunProgress) -> None:
        """Raise BadParameter if a resumed run would replace predictions that it cannot make again."""
        if self._file is not None and progress.examples_before and self._file.exists():
            raise typer.BadParameter(
                f"--predictions {self._file} exists, and this run resumes after "
                f"{formatting.format_count(progress.examples_before, 'example')}, which it does not predict again; "
                "give another name, or delete the file"
            )

    def write(self, progress: RunProgress) -> None:
        """Write the file, print its path, and warn about examples that it lacks. Raises RunError."""
        if self._collected is None:
            return
        from trilith.cli.terminal.console import make_console

        with make_console(stderr=True).status(
            f"writing {formatting.shorten(str(self._file), 60)}", spinner="line"
        ):
            counts = self._collected.write(str(self._file))
        typer.echo(
            f"predictions: {self._file} ({formatting.format_count(counts.predictions, 'prediction')} of "
            f"{formatting.format_count(counts.records, 'record')})"
        )

        if progress.examples_before:
            earlier = formatting.format_count(progress.examples_before, "example")
            typer.echo(f"{self._file} lacks the {earlier} of earlier runs", err=True)
        if self._is_sampled:
            typer.echo(
                f"{self._file} lacks the negatives that negatives.keep left out; weight each remaining "
                "negative by 1 / keep in your own metrics",
                err=True,
            )


def _check_path(job: LoadedJob, file: Path) -> None:
    """Create the file's folder. Raises RunError if that is not writable, or BadParameter for an input file."""
    stages = job.settings.stages
    sources: list[object] = [job.settings.source]
    if stages is not None:
        sources += [stages.history, stages.items]
    for section in sources:
        # Kafka topics and synthetic streams have no path.
        check_not_input(file, job.document.folder, getattr(section, "path", None))

    try:
        file.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"{file} could not be written: {error.strerror}") from error
    if not os.access(file.parent, os.W_OK):
        raise RunError(f"{file} could not be written: its folder is read-only")
