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

    from rich.table import Table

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
                candidate
                for argument in candidates
                for candidate in parse_candidates(argument, columns)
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


def parse_candidates(argument: str, columns: Mapping[str, Any]) -> list[dict[str, FeatureValue]]:
    """Parse one value of --candidates: "-" for standard input, a JSON Lines file, or name=value pairs."""
    if argument == "-":
        return _parse_json_objects(typer.get_binary_stream("stdin").read(), "standard input")
    file = Path(argument)
    if file.is_file():
        return _parse_json_objects(file.read_bytes(), argument)
    if "=" not in argument:
        raise typer.BadParameter(
            f"{argument!r} is neither a file nor name=value pairs; give one of them"
        )
    return [parse_features([argument], columns)]


def _parse_json_objects(data: bytes, source: str) -> list[dict[str, FeatureValue]]:
    from trilith.ingest.sources.formats.json_records import parse_object_leniently
    from trilith.ingest.sources.text.object_lines import ObjectLines

    candidates: list[dict[str, FeatureValue]] = []
    data = data.removeprefix(codecs.BOM_UTF8)
    # Convert other layouts of JSON objects to one object per line.
    text = b"".join(ObjectLines(len(data)).to_json_lines(iter([data])))
    # If the conversion changed the text, its line numbers no longer match the file's.
    unit = "line" if text == data else "object"

    for number, line in enumerate(text.split(b"\n"), start=1):
        if not line.strip():
            continue
        value = parse_object_leniently(line)
        # The parser returns a string to explain why a line is invalid.
        if isinstance(value, str):
            raise typer.BadParameter(f"{source}, {unit} {number}: {value}")
        candidates.append(value)
    if not candidates:
        raise typer.BadParameter(f"{source} has no candidates; give one JSON object per line")
    return candidates


def parse_features(arguments: Sequence[str], columns: Mapping[str, Any]) -> dict[str, FeatureValue]:
    """Parse arguments such as "movie_id=1,genres=Drama|War". Raises BadParameter.

    columns: The server's descriptions of the model's columns, by name. Only a multi-valued column is split at "|".
    """
    values: dict[str, FeatureValue] = {}
    for text in arguments:
        for pair in text.split(","):
            name, equals, value = pair.partition("=")
            name = name.strip()
            if not equals or not name:
                raise typer.BadParameter(f"{pair!r} is not name=value; for instance user_id=42")
            if name in values:
                raise typer.BadParameter(f"{name} is given twice; keep one of them")
            is_list = name in columns and columns[name].multi_valued
            values[name] = value.split("|") if is_list else value
    return values


def response_to_json(
    requested: Sequence[Mapping[str, FeatureValue]], response: Prediction
) -> dict[str, Any]:
    """Return a response and its candidates as a JSON object. A model with several labels has a head for each."""
    result: dict[str, Any] = {"probabilities": [float(p) for p in response.probabilities]}
    if response.heads:
        result["labels"] = {name: scores.tolist() for name, scores in response.heads.items()}
    result["candidates"] = [dict(candidate) for candidate in requested]
    result |= version_json(response)
    result["unknown_fids"] = dict(response.unknown_fids)
    if response.values is not None:
        result["values"] = response.values.tolist()

    if (slate := response.slate) is not None:
        choices = zip(slate.candidates.tolist(), slate.scores, slate.propensities, strict=True)
        result["choices"] = [
            {"candidate": index, "score": score, "propensity": propensity}
            for index, score, propensity in choices
        ]
        result["request_id"] = response.request_id
    return result


def response_table(requested: Sequence[Mapping[str, FeatureValue]], response: Prediction) -> Table:
    """Render each candidate's features and scores. If the server chose a slate, show only its items."""
    from rich.table import Table

    from trilith.base.formatting import format_amount, format_metric

    features = list(dict.fromkeys(name for candidate in requested for name in candidate))
    table = Table(*features)
    rows = [[format_value(candidate.get(name)) for name in features] for candidate in requested]

    has_only_probabilities = not (response.heads or response.of_numbers)
    format_score = format_metric if has_only_probabilities else format_amount
    for heading, scores in _score_columns(response).items():
        table.add_column(heading, justify="right")
        for row, score in zip(rows, scores, strict=True):
            row.append(format_score(score))

    if (slate := response.slate) is not None:
        table.add_column("propensity", justify="right")
        chosen = zip(slate.candidates.tolist(), slate.propensities.tolist(), strict=True)
        rows = [[*rows[index], format_metric(propensity)] for index, propensity in chosen]

    for row in rows:
        table.add_row(*row)
    return table


def _score_columns(response: Prediction) -> dict[str, list[float]]:
    """Return the candidates' scores for each label and their expected values, by heading."""
    if response.heads:
        columns = {label: scores.tolist() for label, scores in response.heads.items()}
    else:
        heading = "prediction" if response.of_numbers else "probability"
        columns = {heading: response.probabilities.tolist()}
    if response.values is not None:
        columns["expected value"] = response.values.tolist()
    return columns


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
