"""The `trilith models` and `trilith promote` commands, which manage A/B tests of served models."""

from __future__ import annotations

from functools import partial
from pathlib import Path  # noqa: TC003  typer reads annotations when it runs
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.admin.long_operations import run_operation
from trilith.cli.admin.options import parse_seconds, session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it
from trilith.cli.exit_codes import exit_on_error
from trilith.cluster.admin import operation_names

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rich.table import Table

    from trilith.cluster.coordinator.reports import ServedModel

_HELP = """A/B test models: serve challengers trained by other jobs next to a job's own model.

Select the serving job with --target or TRILITH_TARGET. Give its checkpoint store, or HOST:PORT of its admin
service.

\b
Examples:
  trilith models add candidate.yaml --share 5% -t runs/clicks/store
  trilith models list -t runs/clicks/store
  trilith promote candidate -t runs/clicks/store
"""

models_app = typer.Typer(help=_HELP, no_args_is_help=True)


_on_job = partial(session_command, codes=partial(exit_on_error, "models"))


Name = Annotated[str, typer.Argument(metavar="NAME", help="A name from trilith models list.")]
_SHARE = "The model's share of the requests that do not select a model, such as 5% or 0.05."


@models_app.command("list")
@_on_job
def list_(session: Session) -> None:
    """List the served models with their traffic shares, freshness and metrics.

    Metrics come from progressive validation, over the time windows in which a model saw the same examples as
    the live model. The column "difference" is the model's loss minus the live model's, with a 95 %
    confidence interval. Negative values are better. In a closed loop, "gain" is the same difference for the
    realized value per request, and positive values are better. Both omit the "pending" requests, whose
    label windows are still open.

    \b
    Examples:
      trilith models list -t runs/clicks/store
      trilith models list --json | jq '.[0].name'
    """
    job = session.job_client()
    with show_progress("reading the metrics of all models"):
        found = job.models()
    session.show(found, lambda: _models_table(found))


@models_app.command()
@_on_job
def add(
    session: Session,
    job_file: Annotated[
        Path, typer.Argument(metavar="JOB.yaml", help="The challenger's job file.")
    ],
    share: Annotated[str, typer.Option("--share", metavar="SHARE", help=_SHARE)] = "0%",
    store: Annotated[
        str | None,
        typer.Option("--store", metavar="URL", help="The challenger's store, if not its default."),
    ] = None,
    new_columns: Annotated[
        bool,
        typer.Option(
            "--new-columns",
            help="Allow the challenger to use columns that no served model uses yet.",
        ),
    ] = False,
) -> None:
    """Serve another job's model as a challenger, with a share of the requests once it is ready.

    The servers keep loading the challenger's updates from its checkpoint store, so its job can run anywhere.
    Environment variables in its job file are treated as unset, so give --store if the store's URL depends on
    one.

    \b
    Examples:
      trilith models add candidate.yaml -t runs/clicks/store
      trilith models add candidate.yaml --share 5% --store s3://models/candidate
    """
    from trilith.base.local_path import resolve_local_path
    from trilith.job import load_job
    from trilith.ps.store.records.serving_record import ModelSource

    job = load_job(job_file)
    if store and "://" not in store:
        store = str(resolve_local_path(store).absolute())
    source = ModelSource(
        name=job.name,
        text=job_file.read_text(encoding="utf-8"),
        file=str(job_file),
        folder=str(job.document.folder.absolute()),
        store=store,
    )
    running = session.job_client()
    wanted = _parse_share(share)
    change = partial(running.add_model, source, wanted, new_columns=new_columns)
    _change_models(
        session, operation_names.add_model_label(source.file, wanted), f"adding {job.name}", change
    )


@models_app.command("share")
@_on_job
def share_(
    session: Session,
    name: Name,
    share: Annotated[str, typer.Argument(metavar="SHARE", help=_SHARE)],
) -> None:
    """Change a challenger's share of the requests.

    \b
    Examples:
      trilith models share candidate 20%
      trilith models share candidate 0%
    """
    job = session.job_client()
    wanted = _parse_share(share)
    change = partial(job.share_model, name, wanted)
    _change_models(
        session,
        operation_names.share_model_label(name, wanted),
        f"changing the share of {name}",
        change,
    )


@models_app.command()
@_on_job
def remove(session: Session, name: Name) -> None:
    """Stop serving a challenger. The job that trains it keeps running.

    \b
    Examples:
      trilith models remove candidate
      trilith models remove candidate -t 127.0.0.1:8600
    """
    change = partial(session.job_client().remove_model, name)
    _change_models(session, operation_names.remove_model_label(name), f"removing {name}", change)


@_on_job
def promote(
    session: Session,
    name: Name,
    max_behind: Annotated[
        str,
        typer.Option(
            "--max-behind",
            metavar="DURATION",
            help="Reject the promotion if the model's newest event lags any other model's by more than "
            "this.",
        ),
    ] = "60s",
) -> None:
    """Make a challenger the live model, with zero downtime.

    The live model handles all requests outside the challengers' shares. The previous live model stays up to
    date, so you can promote it again to switch back. The choice is saved in the serving job's checkpoint
    store and survives restarts.

    \b
    Examples:
      trilith promote candidate -t runs/clicks/store
      trilith promote clicks          go back
    """
    job = session.job_client()
    max_behind_s = parse_seconds(max_behind)
    change = partial(job.promote, name, max_behind_s=max_behind_s)
    _change_models(session, operation_names.promote_label(name), f"switching to {name}", change)


def _change_models(
    session: Session, name: str, what: str, change: Callable[[], list[ServedModel]]
) -> None:
    """Run an operation as run_operation() does, and show the models that are served afterward."""
    found = run_operation(session.job_client(), name, what, change)
    session.show(found, lambda: _models_table(found))


def _parse_share(text: str) -> float:
    try:
        return float(text[:-1]) / 100 if text.endswith("%") else float(text)
    except ValueError:
        raise typer.BadParameter(f"invalid share {text!r}; write it like 5% or 0.05") from None


def _models_table(models: Sequence[ServedModel]) -> Table:
    from trilith.base import formatting
    from trilith.cli.admin.screen import describe_trainer, format_percentage, make_table

    columns = ["share", "ready", "behind", "answers"]
    has_scores = any(model.score is not None for model in models)
    is_ranked = any(model.score and model.score.loss_name for model in models)
    if is_ranked:
        columns += ["metric", "loss", "difference"]
    elif has_scores:
        columns += ["log loss", "difference", "AUC", "calibration"]
    has_pending = any(model.pending_requests for model in models)
    has_values = has_pending or any(model.value is not None for model in models)
    if has_values:
        columns += ["value/request", "gain", *(["pending"] if has_pending else [])]
    has_faults = any(model.fault for model in models)
    # Show the trainer column only if there are challengers.
    has_others = len(models) > 1
    ends = (*(["fault"] if has_faults else []), *(["trained by"] if has_others else []))
    table = make_table("model", "label", *columns, *ends, text=("model", "label", *ends))
    for model in models:
        behind = None if model.behind_s is None else max(model.behind_s, 0.0)
        row = [
            model.name,
            model.label,
            format_percentage(model.share),
            f"{model.ready} of {model.replicas}",
            formatting.format_seconds(behind),
            f"{model.answers:,}",
        ]
        if has_scores:
            row += _score_cells(model, is_ranked=is_ranked)
        if has_values:
            row += _value_cells(model)
        table.add_row(
            *row,
            *([f"{model.pending_requests or 0:,}"] if has_pending else []),
            *([model.fault or ""] if has_faults else []),
            *([describe_trainer(model.trainer)] if has_others else []),
        )
    return table


def _value_cells(model: ServedModel) -> list[str]:
    from trilith.base.formatting import UNKNOWN

    value = model.value
    if value is None:
        return [UNKNOWN] * 2
    margin = "" if value.margin is None else f" ± {value.margin:,.3g}"
    gain = UNKNOWN if model.label == "live" else f"{value.difference:+,.3g}{margin}"
    return [f"{value.per_request:,.4g}", gain]


def _score_cells(model: ServedModel, *, is_ranked: bool) -> list[str]:
    from trilith.base.formatting import UNKNOWN, format_metric

    score = model.score
    if score is None:
        return [UNKNOWN] * (3 if is_ranked else 4)
    difference = UNKNOWN
    if model.label != "live" and score.difference is not None:
        margin = "" if score.margin is None else f" ± {score.margin:.4f}"
        difference = f"{score.difference:+.4f}{margin}"
    loss = format_metric(score.loss if score.loss_name else score.log_loss)
    if is_ranked:
        return [score.loss_name or "log loss", loss, difference]
    return [loss, difference, format_metric(score.auc), format_metric(score.calibration)]
