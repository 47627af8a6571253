"""The `trilith predict` command: score candidates on running servers."""

from __future__ import annotations

import codecs
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.serving.prediction import ExplainedPrediction, Prediction
    from trilith.serving.replica.freshness import ModelVersion
    from trilith.serving.requests import FeatureValue

Targets = Annotated[
    list[str],
    typer.Option(
        "--target", "-t", metavar="HOST:PORT", help="Address of a prediction server. Repeatable."
    ),
]


@with_access_options("predict")
def predict(
    target: Targets,
    candidates: Annotated[
        list[str],
        typer.Option(
            "--candidates",
            "-c",
            metavar="FILE.jsonl|K=V,K=V",
            help="One candidate item as name=value pairs, or a JSON Lines file of items (- for standard "
            "input). Repeatable.",
        ),
    ],
    context: Annotated[
        list[str] | None,
        typer.Option(
            "--context",
            "-x",
            metavar="K=V,K=V",
            help="Features shared by all candidates, such as the user. Repeatable.",
        ),
    ] = None,
    places: Annotated[
        int | None,
        typer.Option(
            min=1, help="Let the server choose this many items to show, and log only them."
        ),
    ] = None,
    timeout: Annotated[float, typer.Option(min=0.001, help="Total timeout in seconds.")] = 5.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the response as JSON.")] = False,
    *,
    access: AccessOptions,
) -> None:
    """Request a prediction for each candidate item from running servers.

    Name the features by their columns in the job file. Values are converted to the types that the model
    expects. Separate the values of a multi-valued column with |.

    \b
    Examples:
      trilith predict -t 127.0.0.1:8500 -x user_id=42 -c movie_id=1 -c movie_id=2
      trilith predict -t 127.0.0.1:8500 -x user_id=42,gender=F -c "movie_id=1,genres=Drama|War"
      trilith predict -t a:8500 -t b:8500 -x user_id=42 -c candidates.jsonl --places 3 --json
    """
    with exit_on_error("predict"):
        from trilith.cli.terminal.console import make_console
        from trilith.serving.client import PredictClient

        with PredictClient(target, timeout_s=timeout, token=access.token, tls=access.tls) as client:
            columns = {column.name: column for column in client.get_model().features}
            shared = parse_features(context or [], columns)
            requested = [
                candidate for given in candidates for candidate in parse_candidates(given, columns)
            ]
            response = client.predict(shared, requested, places=places)
    if as_json:
        typer.echo(
            json.dumps({"context": shared, **response_to_json(requested, response)}, indent=2)
        )
        return
    screen = make_console()
    screen.print(response_table(requested, response))
    unknown = sum(response.unknown_fids.values())
    screen.print(f"{version_text(response)}, {unknown} unknown ID(s)", style="dim")


def parse_candidates(given: str, columns: Mapping[str, Any]) -> list[dict[str, FeatureValue]]:
    if given == "-":
        return _parse_json_objects(typer.get_binary_stream("stdin").read(), "standard input")
    file = Path(given)
    if file.is_file():
        return _parse_json_objects(file.read_bytes(), given)
    if "=" not in given:
        raise typer.BadParameter(
            f"{given!r} is neither a file nor name=value pairs; give one of them"
        )
    return [parse_features([given], columns)]


def _parse_json_objects(data: bytes, where: str) -> list[dict[str, FeatureValue]]:
    from trilith.ingest.sources.formats.json_records import parse_object_leniently
    from trilith.ingest.sources.text.object_lines import ObjectLines

    found: list[dict[str, FeatureValue]] = []
    data = data.removeprefix(codecs.BOM_UTF8)
    text = b"".join(ObjectLines(len(data)).to_json_lines(iter([data])))
    what = "line" if text == data else "object"
    for number, line in enumerate(text.split(b"\n"), start=1):
        if not line.strip():
            continue
        value = parse_object_leniently(line)
        if isinstance(value, str):
            raise typer.BadParameter(f"{where}, {what} {number}: {value}")
        found.append(value)
    if not found:
        raise typer.BadParameter(f"{where} has no candidates; give one JSON object per line")
    return found


def parse_features(given: Sequence[str], columns: Mapping[str, Any]) -> dict[str, FeatureValue]:
    values: dict[str, FeatureValue] = {}
    for text in given:
        for pair in text.split(","):
            name, sign, value = pair.partition("=")
            name = name.strip()
            if not sign or not name:
                raise typer.BadParameter(f"{pair!r} is not name=value; for instance user_id=42")
            if name in values:
                raise typer.BadParameter(f"{name} is given twice; keep one of them")
            several = name in columns and columns[name].multi_valued
            values[name] = value.split("|") if several else value
    return values


def response_to_json(
    requested: Sequence[Mapping[str, FeatureValue]], response: Prediction
) -> dict[str, Any]:
    found = {
        "probabilities": [float(p) for p in response.probabilities],
        **(
            {"labels": {n: s.tolist() for n, s in response.heads.items()}} if response.heads else {}
        ),
        "candidates": [dict(candidate) for candidate in requested],
        **version_json(response),
        "unknown_fids": dict(response.unknown_fids),
    }
    if response.values is not None:
        found["values"] = response.values.tolist()
    if (slate := response.slate) is not None:
        choices = zip(slate.candidates.tolist(), slate.scores, slate.propensities, strict=True)
        found["choices"] = [{"candidate": c, "score": s, "propensity": p} for c, s, p in choices]
        found["request_id"] = response.request_id
    return found


def response_table(requested: Sequence[Mapping[str, FeatureValue]], response: Prediction) -> Any:
    from rich.table import Table

    from trilith.base import formatting

    names = list(dict.fromkeys(name for candidate in requested for name in candidate))
    table = Table(*names)
    several = response.heads
    answers = several or {
        "prediction" if response.of_numbers else "probability": response.probabilities
    }
    if response.values is not None:
        answers = {**answers, "expected value": response.values}
    for name in answers:
        table.add_column(name, justify="right")
    written = (
        formatting.format_amount if several or response.of_numbers else formatting.format_metric
    )
    scores = zip(*(column.tolist() for column in answers.values()), strict=True)
    rows = [
        [*(format_value(candidate.get(name)) for name in names), *map(written, own)]
        for candidate, own in zip(requested, scores, strict=True)
    ]
    if (slate := response.slate) is not None:
        table.add_column("propensity", justify="right")
        chosen = zip(slate.candidates.tolist(), slate.propensities.tolist(), strict=True)
        rows = [[*rows[at], formatting.format_metric(propensity)] for at, propensity in chosen]
    for row in rows:
        table.add_row(*row)
    return table


def format_value(value: FeatureValue) -> str:
    if value is None:
        return ""
    return "|".join(map(str, value)) if isinstance(value, list) else str(value)


def version_json(response: Prediction | ExplainedPrediction) -> dict[str, Any]:
    """Return the JSON members that identify the model version of a response."""
    return {
        "model": response.version.model,
        "epochs": [shard.epoch for shard in response.version.shards],
        "staleness_s": response.staleness_s,
        "newest_event_ts_us": response.version.newest_event_ts_us,
    }


def version_text(response: Prediction | ExplainedPrediction) -> str:
    version = response.version
    epochs = ", ".join(str(shard.epoch) for shard in version.shards)
    return f"{version.model}, epoch {epochs}, {describe_freshness(version, response.staleness_s)}"


def describe_freshness(version: ModelVersion, staleness_s: float) -> str:
    """Describe the age of a model's weights and the newest event that it was trained on."""
    from trilith.base import formatting

    newest = formatting.format_timestamp(version.newest_event_ts_us)
    return f"weights {formatting.format_elapsed(staleness_s)} old, events up to {newest}"
