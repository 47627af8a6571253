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

    from rich.console import RenderableType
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


# This decorator gives a command the options that select a job, and passes it a Session for that job.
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
    label windows are still open. Further tables compare every label and slice in the latest common windows.

    \b
    Examples:
      trilith models list -t runs/clicks/store
      trilith models list --json | jq '.[0].name'
    """
    job = session.job_client()
    with show_progress("reading the metrics of all models"):
        models = job.models()
    session.show(models, lambda: _render_models(models))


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
    They get a copy of its job file with the values of your environment variables, but without secrets, so
    they open its store with their own credentials.

    \b
    Examples:
      trilith models add candidate.yaml -t runs/clicks/store
      trilith models add candidate.yaml --share 5% --store s3://models/candidate
    """
    from trilith.base.local_path import resolve_local_path
    from trilith.job import load_job
    from trilith.job.opening.followed_model import challenger_source

    job = load_job(job_file)
    if store and "://" not in store:
        store = str(resolve_local_path(store).absolute())
    source = challenger_source(job, store)

    client = session.job_client()
    fraction = _parse_share(share)
    change = partial(client.add_model, source, fraction, new_columns=new_columns)
    _change_models(
        session,
        operation_names.add_model_label(source.file, fraction),
        f"adding {job.name}",
        change,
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
    fraction = _parse_share(share)
    change = partial(job.share_model, name, fraction)
    _change_models(
        session,
        operation_names.share_model_label(name, fraction),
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
    session: Session, name: str, progress_text: str, change: Callable[[], list[ServedModel]]
) -> None:
    """Run an operation as run_operation() does, and show the models that are served afterward."""
    models = run_operation(session.job_client(), name, progress_text, change)
    session.show(models, lambda: _models_table(models))


def _parse_share(text: str) -> float:
    try:
        return float(text[:-1]) / 100 if text.endswith("%") else float(text)
    except ValueError:
        raise typer.BadParameter(f"invalid share {text!r}; write it like 5% or 0.05") from None


def _render_models(models: Sequence[ServedModel]) -> RenderableType:
    """Render the served models, the period of their scores, and their labels and slices."""
    from rich.console import Group
    from rich.text import Text

    from trilith.cli.admin.label_tables import comparison_tables
    from trilith.worker.metrics.label_metrics import format_period

    parts: list[RenderableType] = [_models_table(models)]
    score = next((model.score for model in models if model.score is not None), None)
    if score is not None and score.end_us is not None:
        parts.append(Text(f"scored on the common windows of {format_period(score)}\n", "dim"))
    return Group(*parts, *comparison_tables(models))


def _models_table(models: Sequence[ServedModel]) -> Table:
    """Render the served models. A group of columns appears only if some model has values for it."""
    from trilith.cli.admin.screen import describe_trainer, make_table

    headings = ["model", "label", "share", "ready", "behind", "answers"]
    rows = [_serving_cells(model) for model in models]

    def add_columns(names: list[str], cells_of: Callable[[ServedModel], list[str]]) -> None:
        headings.extend(names)
        for row, model in zip(rows, models, strict=True):
            row.extend(cells_of(model))

    # A score has a `loss_name`, such as "1 - GAUC", only if its models are not compared by their log loss.
    scores = [model.score for model in models if model.score is not None]
    has_other_loss = any(score.loss_name for score in scores)
    score_cells = partial(_score_cells, has_other_loss=has_other_loss)
    if has_other_loss:
        add_columns(["metric", "loss", "difference"], score_cells)
    elif scores:
        add_columns(["log loss", "difference", "AUC", "calibration"], score_cells)

    has_pending = any(model.pending_requests for model in models)
    if has_pending or any(model.value is not None for model in models):
        add_columns(["value/request", "gain"], _value_cells)
    if has_pending:
        add_columns(["pending"], lambda model: [f"{model.pending_requests or 0:,}"])

    if any(model.fault for model in models):
        add_columns(["fault"], lambda model: [model.fault or ""])
    has_challengers = len(models) > 1
    if has_challengers:
        add_columns(["trained by"], lambda model: [describe_trainer(model.trainer)])

    table = make_table(*headings, text=("model", "label", "fault", "trained by"))
    for row in rows:
        table.add_row(*row)
    return table


def _serving_cells(model: ServedModel) -> list[str]:
    from trilith.base.formatting import format_seconds
    from trilith.cli.admin.screen import format_percentage

    behind_s = None if model.behind_s is None else max(model.behind_s, 0.0)
    return [
        model.name,
        model.label,
        format_percentage(model.share),
        f"{model.ready} of {model.replicas}",
        format_seconds(behind_s),
        f"{model.answers:,}",
    ]


def _value_cells(model: ServedModel) -> list[str]:
    from trilith.base.formatting import UNKNOWN

    value = model.value
    if value is None:
        return [UNKNOWN] * 2
    margin = "" if value.margin is None else f" ± {value.margin:,.3g}"
    gain = UNKNOWN if model.label == "live" else f"{value.difference:+,.3g}{margin}"
    return [f"{value.per_request:,.4g}", gain]


def _score_cells(model: ServedModel, *, has_other_loss: bool) -> list[str]:
    """Return a model's cells for the columns of scores in _models_table(), which depend on `has_other_loss`."""
    from trilith.base.formatting import UNKNOWN, format_metric

    score = model.score
    if score is None:
        return [UNKNOWN] * (3 if has_other_loss else 4)

    difference = UNKNOWN
    if model.label != "live" and score.difference is not None:
        margin = "" if score.margin is None else f" ± {score.margin:.4f}"
        difference = f"{score.difference:+.4f}{margin}"

    loss = format_metric(score.loss if score.loss_name else score.log_loss)
    if has_other_loss:
        return [score.loss_name or "log loss", loss, difference]
    return [loss, difference, format_metric(score.auc), format_metric(score.calibration)]
