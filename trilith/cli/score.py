"""The `trilith score` command: batch inference from a file of records to a file of predictions."""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.base.jit.compilation import on_first_compile
from trilith.cli.exit_codes import Exit, exit_on_error
from trilith.cli.options import Checkpoint, JobFile, ServerTargets, StoreToRead
from trilith.cli.output_files import check_not_input, check_outputs
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it
from trilith.job.opening.formats import FORMATS, FORMATS_TEXT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock
    from trilith.job import LoadedJob
    from trilith.job.plan import JobConfig
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.serving.prediction import Prediction
    from trilith.tools.scoring.score import ScoreCounts
    from trilith.tools.scoring.scorers import Scorer

# The members of version_json(), for a summary without any prediction.
_NO_VERSION = {"model": None, "epochs": (), "staleness_s": None, "newest_event_ts_us": None}


@with_access_options("predict")
def score(
    job_file: JobFile,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE|-",
            help="A file or URL with the records to score, or - for standard input.",
        ),
    ],
    out: Annotated[
        str,
        typer.Option(
            "--out",
            "-o",
            metavar="FILE",
            help="Output file (.csv, .jsonl or .parquet), or - for CSV on standard output.",
        ),
    ],
    keep: Annotated[
        list[str] | None,
        typer.Option(
            "--keep",
            metavar="COLUMN",
            help="Copy this input column to the output, as a string. Repeatable.",
        ),
    ] = None,
    store: StoreToRead = None,
    epoch: Checkpoint = None,
    target: ServerTargets = None,
    kind: Annotated[
        str | None,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help=f"Input format: {FORMATS_TEXT}. Default: inferred from the content, or else the file name.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print a summary as JSON.")] = False,
    *,
    access: AccessOptions,
) -> None:
    """Score every record of a file with the trained model (batch inference).

    Records are parsed as in training, but need no label. The output has one row per record, in input order,
    with the record's 0-based number and its prediction or the reason for rejecting it. With explode, each
    item gets its own row. The model comes from the job's checkpoint store, or from a running server with
    --target.

    \b
    Examples:
      trilith score my-job.yaml new.csv --out scores.csv
      trilith score my-job.yaml new.parquet --out scores.parquet --keep user_id --keep item_id
      trilith score my-job.yaml new.jsonl --out scores.jsonl --snapshot before-launch
      zcat new.csv.gz | trilith score my-job.yaml - --out - --target 127.0.0.1:8500
    """
    _check_options(out, store, epoch, target, kind, as_json=as_json)
    with (
        exit_on_error(str(job_file), as_json=as_json),
        on_first_compile(lambda line: typer.echo(line, err=True)),
    ):
        from trilith.job import load_job
        from trilith.job.schema.compatibility import require_compatible

        if out != "-" and Path(out).exists():
            check_outputs(job_file, Path(out))
            check_not_input(Path(out), Path(), file)
        job = load_job(job_file)
        require_compatible(job.document, "score")
        with _input_as_path(file) as path:
            counts, last_prediction = _score_file(
                job, path, out, keep or [], store, epoch, target, kind, access
            )

    _print_summary(out, counts, last_prediction, as_json=as_json)
    if counts.records and not counts.predictions:
        typer.echo(f"{file}: no record could be scored", err=True)
        raise typer.Exit(Exit.UNUSABLE)


def _check_options(
    out: str,
    store: str | None,
    checkpoint: str | None,
    target: list[str] | None,
    kind: str | None,
    *,
    as_json: bool,
) -> None:
    from trilith.tools.scoring.prediction_file import STANDARD_OUTPUT, SUFFIXES

    if out != STANDARD_OUTPUT and Path(out).suffix not in SUFFIXES:
        raise typer.BadParameter(f"--out {out} must end with one of {', '.join(SUFFIXES)}")
    if out == STANDARD_OUTPUT and as_json:
        raise typer.BadParameter("--json and --out - both use stdout; give --out a file")
    if target and (store is not None or checkpoint is not None):
        raise typer.BadParameter(
            "--target uses the server's current model, so it cannot be combined with --store, --epoch "
            "or --snapshot"
        )
    if kind is not None and kind not in FORMATS:
        raise typer.BadParameter(f"--format {kind} is not one of {', '.join(FORMATS)}")


@contextmanager
def _input_as_path(file: str) -> Iterator[str]:
    """Yield `file`, or for "-" the path of a temporary copy of standard input."""
    if file != "-":
        yield file
        return
    with TemporaryDirectory(prefix="trilith-") as folder:
        path = Path(folder, "standard-input")
        with path.open("wb") as copy:
            shutil.copyfileobj(sys.stdin.buffer, copy)
        yield str(path)


def _score_file(
    job: LoadedJob,
    path: str,
    out: str,
    keep: list[str],
    store: str | None,
    checkpoint: str | None,
    target: list[str] | None,
    kind: str | None,
    access: AccessOptions,
) -> tuple[ScoreCounts, Prediction | None]:
    """Score the records at `path` into `out`. Return the counts, and the last prediction for its model version."""
    from trilith.base.clock import SystemClock
    from trilith.cli.terminal.console import make_console
    from trilith.job.opening.file import JobDataFile
    from trilith.job.planner import resolve_job_config
    from trilith.tools.scoring.prediction_file import open_predictions
    from trilith.tools.scoring.records import ExampleReader
    from trilith.tools.scoring.score import (
        REJECTED,
        output_columns,
        prediction_columns,
        score_records,
    )

    plan = resolve_job_config(job, store=store)
    records = JobDataFile(job, path, kind)
    clock = SystemClock()
    screen = make_console(stderr=True)
    with (
        screen.status("opening the model", spinner="line") as status,
        _open_scorer(plan, checkpoint, target, clock, access) as (scorer, examples),
    ):
        reader = ExampleReader(
            examples,
            records.columns(),
            clock.now_us(),
            scorer.newest_event_ts_us,
            has=records.has_column,
        )

        clashes = {*prediction_columns(reader), REJECTED}.intersection(keep)
        if clashes:
            name = clashes.pop()
            raise typer.BadParameter(
                f"--keep {name} would replace the output's own column {name}; rename it in {path}"
            )
        input_columns = list(dict.fromkeys([*reader.columns, *keep]))
        records.check(input_columns)

        if reader.lacks_time:
            typer.echo(f"{path} has no event time, so the current time is used", err=True)
        if reader.lacks_slates:
            # A slate is defined by a column that groups records, or else by the lists of an exploded record.
            list_columns = () if examples.explode is None else examples.explode.lists.values()
            column = [*examples.features.slate_columns, *list_columns][0]
            typer.echo(
                f"{path} has no column {column}, so each record is scored as a slate of one item. This model compares the "
                "items of a slate: add the column to get the predictions of whole slates",
                err=True,
            )

        with open_predictions(out, output_columns(reader, keep)) as writer:
            counts = score_records(
                records.reader(input_columns).read(records.file, 0),
                reader,
                scorer,
                writer,
                keep,
                lambda done: status.update(f"{done:,} records"),
            )
    return counts, scorer.last


@contextmanager
def _open_scorer(
    plan: JobConfig,
    checkpoint: str | None,
    target: list[str] | None,
    clock: Clock,
    access: AccessOptions,
) -> Iterator[tuple[Scorer, ExampleSpec]]:
    """Yield a scorer that calls the servers `target` or else reads a checkpoint, and the spec of its examples."""
    from trilith.tools.scoring.scorers import ServedScorer, StoredScorer

    if target:
        from trilith.serving.client import PredictClient

        with PredictClient(target, timeout_s=60.0, token=access.token, tls=access.tls) as client:
            yield ServedScorer(client, plan), plan.examples
        return
    from trilith.job.opening.checkpoint import open_checkpoint

    model = open_checkpoint(
        plan, plan.store_url, checkpoint, lambda line: typer.echo(line, err=True)
    )
    yield StoredScorer(model.predictor(clock)), model.spec.examples


def _print_summary(
    out: str, counts: ScoreCounts, last_prediction: Prediction | None, *, as_json: bool
) -> None:
    from trilith.base import formatting
    from trilith.cli.predict import version_json, version_text

    if as_json:
        summary = {
            "records": counts.records,
            "predictions": counts.predictions,
            "rejected": dict(counts.rejected.most_common()),
            **(_NO_VERSION if last_prediction is None else version_json(last_prediction)),
        }
        typer.echo(json.dumps(summary, indent=2))
        return

    version = "" if last_prediction is None else f"; {version_text(last_prediction)}"
    typer.echo(
        f"{out}: {formatting.format_count(counts.predictions, 'prediction')} of "
        f"{formatting.format_count(counts.records, 'record')}{version}",
        err=True,
    )
    for reason, count in formatting.limit_reason_counts(counts.rejected):
        typer.echo(f"  {count:,} × {reason}", err=True)
