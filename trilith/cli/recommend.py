"""The `trilith recommend` command: request top-k recommendations from running servers."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.predict import (
    Targets,
    describe_freshness,
    parse_features,
    response_table,
    response_to_json,
)
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.serving.recommend_messages import Where

# A filter, such as "price<=20", has a name, an operator and a value. A cap, such as "author=2", has a name and a
# positive integer of at most nine digits.
_FILTER = re.compile(r"\s*([^=!<>]+?)\s*(!=|<=|>=|=)\s*(.+)")
_CAP = re.compile(r"\s*([^=]+?)\s*=\s*([1-9][0-9]{0,8})\s*")


def _repeatable_option(*flags: str, metavar: str, what: str) -> Any:
    return typer.Option(*flags, metavar=metavar, help=f"{what}. Repeatable.")


@with_access_options("predict")
def recommend(
    target: Targets,
    context: Annotated[
        list[str] | None,
        _repeatable_option("--context", "-x", metavar="K=V,K=V", what="The user's features"),
    ] = None,
    top: Annotated[int, typer.Option("--top", "-k", min=1, help="Number of items to return.")] = 10,
    session: Annotated[
        list[str] | None,
        _repeatable_option(
            "--session", metavar="ITEM", what="An item of the current visit, oldest first"
        ),
    ] = None,
    guest: Annotated[
        str | None,
        typer.Option(metavar="ID", help="The user's ID before login. Its history is merged in."),
    ] = None,
    similar_to: Annotated[
        list[str] | None,
        _repeatable_option(
            "--similar-to", metavar="ITEM", what="Return items similar to this item instead"
        ),
    ] = None,
    where: Annotated[
        list[str] | None,
        _repeatable_option(
            "--where", "-w", metavar="FILTER", what="Item filter: K=V|V, K!=V|V, K>=N or K<=N"
        ),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        _repeatable_option("--exclude", metavar="ITEM", what="Exclude this item from the results"),
    ] = None,
    max_per: Annotated[
        list[str] | None,
        _repeatable_option(
            "--max-per", metavar="K=N", what="At most N items per value of the attribute K"
        ),
    ] = None,
    page: Annotated[
        str,
        typer.Option(metavar="TOKEN", help="Continue after the response with this next_page."),
    ] = "",
    include_had: Annotated[
        bool,
        typer.Option("--include-had", help="Include items that are already in the user's history."),
    ] = False,
    explore: Annotated[
        bool,
        typer.Option("--explore", help="Choose the items with the default exploration policy."),
    ] = False,
    timeout: Annotated[float, typer.Option(min=0.001, help="Total timeout in seconds.")] = 5.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the response as JSON.")] = False,
    *,
    access: AccessOptions,
) -> None:
    """Request the top-k recommendations for a user, or similar items, from running servers.

    The servers search all known items. The job file needs the model kind recommender, or
    serve.recommend.item set to the feature that identifies items.

    \b
    Examples:
      trilith recommend -t 127.0.0.1:8500 -x user_id=42
      trilith recommend -t 127.0.0.1:8500 -x user_id=42 -k 3 -w "brand=acme|zeta" -w "price<=20"
      trilith recommend -t a:8500 -t b:8500 -x user_id=42 --exclude lamp --json
      trilith recommend -t 127.0.0.1:8500 -x user_id=42 --max-per author=2
      trilith recommend -t 127.0.0.1:8500 --session lamp --session chair
      trilith recommend -t 127.0.0.1:8500 -x user_id=42 --guest anon-17
      trilith recommend -t 127.0.0.1:8500 --similar-to lamp
    """
    from trilith.base import formatting
    from trilith.cli.terminal.console import make_console
    from trilith.serving.client import PredictClient
    from trilith.serving.exploration.policies import Explore

    filters = _parse_filters(where or [])
    caps = _parse_caps(max_per or [])
    if similar_to and (session or guest):
        raise typer.BadParameter(
            "--similar-to does not depend on a user; remove --session and --guest"
        )
    if similar_to and explore:
        raise typer.BadParameter("similar items are not explored; remove --explore")

    with (
        exit_on_error("recommend", as_json=as_json),
        PredictClient(target, timeout_s=timeout, token=access.token, tls=access.tls) as client,
    ):
        shared = parse_features(
            context or [], {feature.name: feature for feature in client.get_model().features}
        )
        common: dict[str, Any] = {
            "where": filters,
            "exclude": exclude,
            "max_per": caps,
            "page": page,
        }
        if similar_to:
            response = client.similar(similar_to, top, context=shared, **common)
        else:
            response = client.recommend(
                shared,
                top,
                session=session,
                guest=guest,
                include_had=include_had,
                explore=Explore() if explore else None,
                **common,
            )

    if as_json:
        result = {
            "context": shared,
            "items": response.items,
            "reasons": response.reasons,
            "among": response.among,
            "next_page": response.next_page,
            **response_to_json([], response),
        }
        del result["candidates"]
        typer.echo(json.dumps(result, indent=2))
        return

    screen = make_console()
    rows = [
        {"item": item, "reason": reason}
        for item, reason in zip(response.items, response.reasons, strict=True)
    ]
    screen.print(response_table(rows, response) if rows else "no items match")
    screen.print(
        f"of {formatting.format_count(response.among, 'item')}; {describe_freshness(response.version, response.staleness_s)}",
        style="dim",
    )


def _parse_caps(arguments: Sequence[str]) -> dict[str, int]:
    caps = {}
    for text in arguments:
        match = _CAP.fullmatch(text)
        if match is None:
            raise typer.BadParameter(
                f"invalid cap {text!r}; write it like author=2, with 1 or more"
            )
        name, limit = match.groups()
        if name in caps:
            raise typer.BadParameter(f"{name} is capped twice; pass one --max-per for it")
        caps[name] = int(limit)
    return caps


def _parse_filters(arguments: Sequence[str]) -> Where:
    """Parse the values of --where into one filter per attribute. Raises BadParameter.

    "brand=a|b" gives ["a", "b"], and "brand!=a" gives Not(["a"]). "price>=5" and "price<=20" together give
    Between(at_least=5, at_most=20).
    """
    from dataclasses import replace

    from trilith.serving.recommend_messages import Between, Not

    filters: dict[str, Any] = {}
    for text in arguments:
        match = _FILTER.fullmatch(text)
        if match is None:
            raise typer.BadParameter(
                f"invalid filter {text!r}; write it like brand=acme or price<=20"
            )
        name, operator, value = match.groups()
        # The field of Between that the operator sets, or None for = and !=.
        bound_field = {">=": "at_least", "<=": "at_most"}.get(operator)

        # A second filter on an attribute may only add the missing bound of a range.
        earlier = filters.get(name)
        adds_bound = (
            bound_field is not None
            and isinstance(earlier, Between)
            and getattr(earlier, bound_field) is None
        )
        if earlier is not None and not adds_bound:
            raise typer.BadParameter(
                f"{name} is filtered twice; write several values as {name}=a|b"
            )

        if bound_field is None:
            filters[name] = value.split("|") if operator == "=" else Not(value.split("|"))
            continue
        try:
            bound = int(value) if value.removeprefix("-").isdecimal() else float(value)
            filters[name] = replace(filters.get(name, Between()), **{bound_field: bound})
        except ValueError:
            raise typer.BadParameter(f"{value!r} in the filter {text!r} is not a number") from None
    return filters
