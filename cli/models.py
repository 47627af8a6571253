"""trilith models, trilith promote: the models that a job's servers answer with."""

from __future__ import annotations

from pathlib import Path  # noqa: TC003  typer reads annotations when it runs
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.admin.operating import operate
from trilith.cli.admin.options import on_target, seconds_of
from trilith.cli.admin.progress import progress
from trilith.cli.admin.session import Session  # noqa: TC001  # on_target reads it
from trilith.cli.exit_codes import exit_codes
from trilith.cluster.admin import operation_names

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from rich.table import Table

    from trilith.cluster.coordinator.reports import ServedModel

_HELP = """The models that a job's servers answer with: its own, and candidates that other jobs learn.

--target names the job that serves, as for ps-admin: its store, or HOST:PORT of its admin service; once for all commands in
TRILITH_TARGET.

\b
Examples:
  trilith models add candidate.yaml --share 5% -t runs/clicks/store
  trilith models list -t runs/clicks/store
  trilith promote candidate -t runs/clicks/store
"""

models_app = typer.Typer(help=_HELP, no_args_is_help=True)


def _codes(*, as_json: bool) -> AbstractContextManager[None]:
    return exit_codes("models", as_json=as_json)


def _on_job(function: Callable[..., None]) -> Callable[..., None]:
    return on_target(function, _codes)


Name = Annotated[str, typer.Argument(metavar="NAME", help="Of the model: see trilith models list.")]
_SHARE = "Of the requests that name no model: 5%, 0.05."


@models_app.command("list")
@_on_job
def list_(session: Session) -> None:
    """List the models, with their shares, how current they are, and how good.

    The metrics are those of progressive validation, over the windows of event time in which a model and the live one saw the
    same examples. The difference is that of the log loss to the live model's, with its 95 % interval; below 0 is better.

    \b
    Examples:
      trilith models list -t runs/clicks/store
      trilith models list --json | jq '.[0].name'
    """
    job = session.job()
    with progress("reading the metrics of all models"):
        found = job.models()
    session.show(found, lambda: _table(found))


@models_app.command()
@_on_job
def add(
    session: Session,
    job_file: Annotated[
        Path, typer.Argument(metavar="JOB.yaml", help="The file of the job that learns the model.")
    ],
    share: Annotated[str, typer.Option("--share", metavar="SHARE", help=_SHARE)] = "0%",
    store: Annotated[
        str | None,
        typer.Option("--store", metavar="URL", help="Its store, instead of that in its file."),
    ] = None,
    new_columns: Annotated[
        bool,
        typer.Option(
            "--new-columns", help="It may read columns that no model of the server reads yet."
        ),
    ] = False,
) -> None:
    """Have the servers follow another job's model, and give it a share of the requests once it is ready.

    It is read from that job's store, so the job may run anywhere. Variables in its file count as not set: --store gives the URL.

    \b
    Examples:
      trilith models add candidate.yaml -t runs/clicks/store
      trilith models add candidate.yaml --share 5% --store s3://models/candidate
    """
    from trilith.base.local_path import local_path
    from trilith.job import load_job
    from trilith.ps.store.serving_record import ModelSource

    job = load_job(job_file)
    if store and "://" not in store:
        store = str(local_path(store).absolute())
    source = ModelSource(
        name=job.name,
        text=job_file.read_text(encoding="utf-8"),
        file=str(job_file),
        folder=str(job.document.folder.absolute()),
        store=store,
    )
    running, wanted = session.job(), _share_of(share)
    found = operate(
        running,
        operation_names.add_model(source.file, wanted),
        f"adding {job.name}",
        lambda: running.add_model(source, wanted, new_columns=new_columns),
    )
    session.show(found, lambda: _table(found))


@models_app.command("share")
@_on_job
def share_(
    session: Session,
    name: Name,
    share: Annotated[str, typer.Argument(metavar="SHARE", help=_SHARE)],
) -> None:
    """Give a candidate another share of the requests.

    \b
    Examples:
      trilith models share candidate 20%
      trilith models share candidate 0%
    """
    job, wanted = session.job(), _share_of(share)
    found = operate(
        job,
        operation_names.share_model(name, wanted),
        f"sharing requests with {name}",
        lambda: job.share_model(name, wanted),
    )
    session.show(found, lambda: _table(found))


@models_app.command()
@_on_job
def remove(session: Session, name: Name) -> None:
    """Have the servers forget a candidate. The job that learns it goes on.

    \b
    Examples:
      trilith models remove candidate
      trilith models remove candidate -t 127.0.0.1:8600
    """
    job = session.job()
    found = operate(
        job,
        operation_names.remove_model(name),
        f"removing {name}",
        lambda: job.remove_model(name),
    )
    session.show(found, lambda: _table(found))


@_on_job
def promote(
    session: Session,
    name: Name,
    max_behind: Annotated[
        str,
        typer.Option(
            "--max-behind",
            metavar="DURATION",
            help="By how much its newest event may be older than that of any other model.",
        ),
    ] = "60s",
) -> None:
    """Have another model answer all requests that are no candidate's share, without failing one.

    The model before is kept current, so that you can go back by promoting it. The choice is in the store of the job that
    serves, and outlasts its restarts.

    \b
    Examples:
      trilith promote candidate -t runs/clicks/store
      trilith promote clicks          go back
    """
    job, max_behind_s = session.job(), seconds_of(max_behind)
    found = operate(
        job,
        operation_names.promote(name),
        f"switching to {name}",
        lambda: job.promote(name, max_behind_s=max_behind_s),
    )
    session.show(found, lambda: _table(found))


def _share_of(text: str) -> float:
    """Raises typer.BadParameter."""
    try:
        return float(text[:-1]) / 100 if text.endswith("%") else float(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is no share; for instance 5% or 0.05") from None


def _table(models: Sequence[ServedModel]) -> Table:
    from trilith.base import formatting as figures
    from trilith.cli.admin.screen import share_text, table_of, trainer_text

    columns = ["share", "ready", "behind", "answers"]
    has_scores = any(model.score is not None for model in models)
    if has_scores:
        columns += ["log loss", "difference", "AUC", "calibration"]
    has_faults = any(model.fault for model in models)
    # Of a job that answers with its own model alone there is nothing to tell.
    has_others = len(models) > 1
    ends = (*(["fault"] if has_faults else []), *(["learned by"] if has_others else []))
    table = table_of("model", "label", *columns, *ends, text=("model", "label", *ends))
    for model in models:
        behind = None if model.behind_s is None else max(model.behind_s, 0.0)
        row = [
            model.name,
            model.label,
            share_text(model.share),
            f"{model.ready} of {model.replicas}",
            figures.seconds(behind),
            f"{model.answers:,}",
        ]
        if has_scores:
            row += _score_of(model)
        table.add_row(
            *row,
            *([model.fault or ""] if has_faults else []),
            *([trainer_text(model.trainer)] if has_others else []),
        )
    return table


def _score_of(model: ServedModel) -> list[str]:
    from trilith.base.formatting import UNKNOWN, metric

    score = model.score
    if score is None:
        return [UNKNOWN] * 4
    difference = UNKNOWN
    if model.label != "live" and score.difference is not None:
        margin = "" if score.margin is None else f" ± {score.margin:.4f}"
        difference = f"{score.difference:+.4f}{margin}"
    return [metric(score.log_loss), difference, metric(score.auc), metric(score.calibration)]
