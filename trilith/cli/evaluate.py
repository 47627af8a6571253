"""The `trilith evaluate` command: off-policy evaluation from logged exploration data."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.exit_codes import exit_on_error

if TYPE_CHECKING:
    from trilith.tools.evaluation.estimates import Estimates


def evaluate(
    log: Annotated[
        str,
        typer.Argument(
            metavar="LOG",
            help="A stream folder, such as events/examples, or a file with one row per shown item.",
        ),
    ],
    reward: Annotated[str, typer.Option(metavar="COLUMN", help="The reward column.")] = "click",
    target: Annotated[
        str,
        typer.Option(
            metavar="COLUMN|NUMBER",
            help="Probability that the evaluated policy picks the logged item: a column or a constant. "
            "The default policy always shows the top-scored item.",
        ),
    ] = "greedy",
    propensity: Annotated[
        str, typer.Option(metavar="COLUMN", help="Column with the logging policy's probability.")
    ] = "propensity",
    request: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="The column that groups rows into requests. Default: request_id if present, else one "
            "request per row.",
        ),
    ] = None,
    place: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="The column with an item's position in its request. Default: position if present, else "
            "the row order.",
        ),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN,COLUMN",
            help="Two columns for the doubly robust estimate: the predicted reward of the logged item, "
            "and of the evaluated policy's item. Default with --target greedy: score,greedy_score.",
        ),
    ] = None,
    confidence: Annotated[
        float, typer.Option(min=0.5, max=0.9999, help="Confidence level of the intervals.")
    ] = 0.95,
    as_json: Annotated[bool, typer.Option("--json", help="Print the estimates as JSON.")] = False,
) -> None:
    """Estimate another policy's reward from logged requests (off-policy evaluation).

    By default, the evaluated policy always shows the top-scored item, so the result measures the cost of
    exploration. The log must come from a randomized policy.

    \b
    Examples:
      trilith evaluate events/examples
      trilith evaluate events/examples --reward purchase --json
      trilith evaluate bandit.csv --propensity p --target new_policy_p
      trilith evaluate bandit.csv --propensity p --target 0.05      a uniform choice among 20
    """
    with exit_on_error(log, as_json=as_json):
        from trilith.tools.evaluation.choice_log import ChoiceColumns, column_names, read_choices
        from trilith.tools.evaluation.estimates import estimate_reward

        columns = column_names(log)
        predicted, expected = _model_columns(model, target, columns)
        if not request:
            request = "request_id" if "request_id" in columns else None
        if not place:
            place = "position" if request and "position" in columns else None

        choices, coverage = read_choices(
            log,
            ChoiceColumns(
                reward=reward,
                propensity=propensity,
                target=_parse_target(target),
                request=request,
                place=place,
                predicted=predicted,
                expected=expected,
            ),
        )
        estimates = estimate_reward(choices, confidence)

    warnings = [*coverage.warnings, *estimates.warnings]
    if as_json:
        typer.echo(
            json.dumps(asdict(estimates) | coverage._asdict() | {"warnings": warnings}, indent=2)
        )
    else:
        _print_estimates(estimates, coverage.left_out, reward, confidence)
    for warning in warnings:
        typer.echo(warning, err=True)


def _model_columns(
    option: str | None, target: str, columns: frozenset[str]
) -> tuple[str | None, str | None]:
    """Return the columns with the predicted rewards of the logged choice and of the target policy."""
    from trilith.tools.evaluation.choice_log import SERVED_SCORES

    if option is None:
        is_logged = target == "greedy" and columns.issuperset(SERVED_SCORES)
        return SERVED_SCORES if is_logged else (None, None)
    predicted, comma, expected = option.partition(",")
    if not comma:
        raise typer.BadParameter(
            f"--model needs two comma-separated columns, such as score,greedy_score, but got {option}"
        )
    return predicted, expected


def _parse_target(target: str) -> str | float:
    try:
        probability = float(target)
    except ValueError:
        return target
    if not 0 <= probability <= 1:
        raise typer.BadParameter(
            f"--target {target} is not a probability; give a number from 0 to 1, or a column name"
        )
    return probability


def _print_estimates(estimates: Estimates, left_out: int, reward: str, confidence: float) -> None:
    from rich.table import Table

    from trilith.cli.terminal.console import make_console

    table = Table("", f"{reward} per request", f"{100 * confidence:g} % interval")
    rows = {
        "logging policy": estimates.logged,
        "target policy, importance weighted (IPS)": estimates.ips,
        "  self-normalized (SNIPS)": estimates.snips,
        "  doubly robust": estimates.doubly_robust,
    }
    for name, estimate in rows.items():
        if estimate is not None:
            table.add_row(
                name, f"{estimate.value:.5f}", f"{estimate.low:.5f} to {estimate.high:.5f}"
            )

    screen = make_console()
    if estimates.effective < 1:
        screen.print(f"{reward} per request: {estimates.logged.value:.5f} under the logging policy")
        screen.print(
            "no logged choice matches the target policy, so its reward cannot be estimated from this log"
        )
        return
    screen.print(table)
    screen.print(
        f"{estimates.requests:,} requests, effective sample size {estimates.effective:,.0f}"
    )
    if left_out:
        screen.print(f"left out: {left_out:,} rows with a missing or invalid value")
