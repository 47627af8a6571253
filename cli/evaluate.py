"""trilith evaluate: what another policy would have brought, by the log of requests that explored."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.exit_codes import exit_codes

if TYPE_CHECKING:
    from trilith.tools.evaluation.estimates import Estimates

_FEW = 100


def evaluate(
    log: Annotated[
        str,
        typer.Argument(
            metavar="LOG",
            help="A stream's folder, such as events/examples, or a file with a row for each item that was shown.",
        ),
    ],
    reward: Annotated[str, typer.Option(metavar="COLUMN", help="What came of an item.")] = "click",
    target: Annotated[
        str,
        typer.Option(
            metavar="COLUMN|NUMBER",
            help="How probably the policy to evaluate would have made the same choice; by default always showing what is "
            "predicted best.",
        ),
    ] = "greedy",
    propensity: Annotated[
        str, typer.Option(metavar="COLUMN", help="How probably the choice was made.")
    ] = "propensity",
    request: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="The request of an item; by default request_id, or where there is none, each row is a request.",
            show_default=False,
        ),
    ] = None,
    place: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="An item's place in its request; by default position, or where there is none, the order of the rows.",
            show_default=False,
        ),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN,COLUMN",
            help="What a model predicted of the item, and of what the other policy would have shown, for the doubly robust "
            "estimate; by default score,greedy_score where the target is greedy.",
            show_default=False,
        ),
    ] = None,
    confidence: Annotated[
        float, typer.Option(min=0.5, max=0.9999, help="Of the intervals.")
    ] = 0.95,
    as_json: Annotated[bool, typer.Option("--json", help="Print the estimates as JSON.")] = False,
) -> None:
    """Estimate what another policy would have brought.

    By default: what exploring has cost, that is, what always showing the best prediction would have brought on the same requests. The log
    must come from a policy that leaves something to chance.

    \b
    Examples:
      trilith evaluate events/examples
      trilith evaluate events/examples --reward purchase --json
      trilith evaluate bandit.csv --propensity p --target new_policy_p
      trilith evaluate bandit.csv --propensity p --target 0.05      a uniform choice among 20
    """
    with exit_codes(log, as_json=as_json):
        from trilith.tools.evaluation.choice_log import ChoiceColumns, column_names, read_choices
        from trilith.tools.evaluation.estimates import estimate

        known = column_names(log)
        predicted, expected = _model(model, target, known)
        request = request or ("request_id" if "request_id" in known else None)
        choices, left_out = read_choices(
            log,
            ChoiceColumns(
                reward=reward,
                propensity=propensity,
                target=_number(target),
                request=request,
                place=place or ("position" if request and "position" in known else None),
                predicted=predicted,
                expected=expected,
            ),
        )
        found = estimate(choices, confidence)
    if as_json:
        typer.echo(json.dumps({**asdict(found), "left_out": left_out}, indent=2))
        return
    _show(found, left_out, reward, confidence)


def _model(given: str | None, target: str, known: frozenset[str]) -> tuple[str | None, str | None]:
    """The columns of what a model predicted; None: there is none."""
    usual = ("score", "greedy_score")
    if given is None:
        return usual if target == "greedy" and known.issuperset(usual) else (None, None)
    predicted, comma, expected = given.partition(",")
    if not comma:
        raise typer.BadParameter(
            f"--model {given} is one column; name two, as in score,greedy_score"
        )
    return predicted, expected


def _number(target: str) -> str | float:
    try:
        found = float(target)
    except ValueError:
        return target
    if not 0 <= found <= 1:
        raise typer.BadParameter(
            f"--target {target} is no probability; give one from 0 to 1, or a column"
        )
    return found


def _show(found: Estimates, left_out: int, reward: str, confidence: float) -> None:
    from rich.table import Table

    from trilith.cli.terminal.console import console

    table = Table("", f"{reward} a request", f"{100 * confidence:g} % interval")
    rows = {
        "the log's own policy": found.logged,
        "the other, importance weighted (IPS)": found.ips,
        "  by the mean weight (SNIPS)": found.snips,
        "  with the model (doubly robust)": found.doubly_robust,
    }
    for name, one in rows.items():
        if one is not None:
            table.add_row(name, f"{one.value:.5f}", f"{one.low:.5f} to {one.high:.5f}")
    screen = console()
    if found.effective < 1:
        screen.print(f"{reward} a request: {found.logged.value:.5f}, by the log's own policy")
        screen.print(
            "none of these requests was answered as the other policy would have answered it: the log says nothing of that"
        )
        return
    screen.print(table)
    screen.print(
        f"{found.requests:,} requests, as good as {found.effective:,.0f} of the other policy's own"
    )
    if left_out:
        screen.print(f"left out: {left_out:,} rows without all that an estimate needs")
    if found.effective < _FEW:
        typer.echo(
            "the policies differ too much for this log: do not trust these estimates", err=True
        )
