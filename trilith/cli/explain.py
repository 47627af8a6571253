"""The `trilith explain` command: per-feature contributions to a prediction, and the top IDs by weight."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from trilith.base.jit.compilation import on_first_compile
from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import Checkpoint, JobFile, ServerTargets, StoreToRead
from trilith.cli.terminal.access_options import AccessOptions, with_access_options  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from rich.table import Table

    from trilith.job.model_spec import ModelSpec
    from trilith.job.plan import JobConfig
    from trilith.model.explanation import Contribution
    from trilith.ps.features import Features
    from trilith.ps.status import InspectedSlot
    from trilith.serving.prediction import ExplainedPrediction
    from trilith.serving.requests import FeatureValue


@with_access_options("predict")
def explain(
    job_file: JobFile,
    candidate: Annotated[
        list[str] | None,
        typer.Option(
            "--candidate",
            "-c",
            metavar="K=V,K=V",
            help="The features of the example to explain, as name=value pairs. Repeatable.",
        ),
    ] = None,
    context: Annotated[
        list[str] | None,
        typer.Option(
            "--context",
            "-x",
            metavar="K=V,K=V",
            help="Features shared by all items of the example's slate, such as the user. Repeatable.",
        ),
    ] = None,
    beside: Annotated[
        list[str] | None,
        typer.Option(
            "--beside",
            metavar="FILE.jsonl|K=V,K=V",
            help="Other items shown in the same slate, for features that compare items. Repeatable.",
        ),
    ] = None,
    slot: Annotated[
        str | None,
        typer.Option(
            "--slot",
            metavar="FEATURE",
            help="List the IDs with the largest weights in this feature (name or slot number).",
        ),
    ] = None,
    rows: Annotated[
        int, typer.Option("--rows", min=1, max=10_000, help="Number of IDs to list with --slot.")
    ] = 20,
    store: StoreToRead = None,
    epoch: Checkpoint = None,
    target: ServerTargets = None,
    label: Annotated[
        str,
        typer.Option(
            "--label",
            metavar="NAME",
            help="The label to explain, if the job has several. Default: the first.",
        ),
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    *,
    access: AccessOptions,
) -> None:
    """Show how much each feature contributes to a prediction.

    The logit is split into a baseline and one Shapley value per feature, which sum to it exactly. The column
    "alone" is a feature's own effect, and "together" is its effect through interactions. The values are exact
    for logistic regression and factorization machines. For deep models, they are estimated from 64 feature
    orders and their reverses. The model is read from the checkpoint store, even while the job runs, or from a
    server with --target.

    \b
    Examples:
      trilith explain my-job.yaml -c reader=anna,device=phone,recipe=r01
      trilith explain my-job.yaml -c "reader=anna,diets=vegan|low-carb" --target 127.0.0.1:8500
      trilith explain my-job.yaml -x reader=anna -c recipe=r01 --beside recipe=r02 --beside recipe=r03
      trilith explain my-job.yaml --slot recipe --rows 50 --json
    """
    if (candidate is None) == (slot is None):
        raise typer.BadParameter("give either --candidate or --slot")
    if slot is not None and (context or beside):
        raise typer.BadParameter("--context and --beside require --candidate, not --slot")
    if target and (slot is not None or store is not None or epoch is not None):
        raise typer.BadParameter(
            "--target cannot be combined with --slot, --store, --epoch or --snapshot. To list the top "
            "IDs of a running job, use ps-admin inspect slot N --heaviest"
        )

    with (
        exit_on_error(str(job_file), as_json=as_json),
        on_first_compile(lambda line: typer.echo(line, err=True)),
    ):
        from trilith.job import load_job
        from trilith.job.planner import resolve_job_config
        from trilith.job.schema.compatibility import require_compatible

        job = load_job(job_file)
        require_compatible(job.document, "explain")
        plan = resolve_job_config(job, store=store)
        if slot is not None:
            _show_largest_weights(plan, slot, rows, epoch, as_json=as_json)
            return

        slate = _parse_slate(plan, context or [], candidate or [], beside or [])
        if target:
            prediction = _explain_from_server(slate, target, label, access)
        else:
            prediction = _explain_from_store(plan, slate, epoch, label)
        _print_explanation(plan, slate, prediction, label, as_json=as_json)


class _Slate(NamedTuple):
    """The candidate to explain, the request's shared features, and the other candidates shown with it."""

    context: Mapping[str, FeatureValue]
    candidate: Mapping[str, FeatureValue]
    beside: Sequence[Mapping[str, FeatureValue]]


def _parse_slate(
    plan: ModelSpec, context: list[str], candidate: list[str], beside: list[str]
) -> _Slate:
    """Parse the candidate options. Warn if the model compares items but no other item was given."""
    from trilith.cli.predict import parse_candidates, parse_features
    from trilith.serving.predict.inputs import input_fields

    features = plan.examples.features
    fields = input_fields(features)
    others = [other for argument in beside for other in parse_candidates(argument, fields)]
    compares_items = features.statistics is not None and features.statistics.has_slate_statistics
    if not compares_items:
        others = []
    elif not others:
        typer.echo(
            "The example is explained as a slate of one item. This model compares the items of a slate: add the others "
            "with --beside, and their shared features with --context",
            err=True,
        )
    return _Slate(parse_features(context, fields), parse_features(candidate, fields), others)


def _print_explanation(
    plan: ModelSpec, slate: _Slate, prediction: ExplainedPrediction, label: str, *, as_json: bool
) -> None:
    from trilith.cli.predict import version_text
    from trilith.cli.terminal.console import make_console

    example = {**slate.context, **slate.candidate}
    if as_json:
        typer.echo(json.dumps(_explanation_to_json(plan, example, prediction), indent=2))
        return
    screen = make_console()
    screen.print(_contributions_table(plan, example, prediction, label))
    screen.print(version_text(prediction), style="dim", soft_wrap=True)


def _explain_from_server(
    slate: _Slate, target: list[str], label: str, access: AccessOptions
) -> ExplainedPrediction:
    from trilith.serving.client import PredictClient

    with PredictClient(target, timeout_s=60.0, token=access.token, tls=access.tls) as client:
        return client.explain(slate.context, slate.candidate, beside=slate.beside, label=label)


def _explain_from_store(
    plan: JobConfig, slate: _Slate, epoch: str | None, label: str
) -> ExplainedPrediction:
    from trilith.base.clock import SystemClock
    from trilith.job.opening.checkpoint import open_checkpoint
    from trilith.serving.predict.query import QueryRules, read_query
    from trilith.serving.requests import row_wise_request

    clock = SystemClock()
    model = open_checkpoint(plan, plan.store_url, epoch, lambda line: typer.echo(line, err=True))
    predictor = model.predictor(clock)
    candidates = [slate.candidate, *slate.beside]
    rules = QueryRules(predictor.fields, max_candidates=len(candidates))
    query = read_query(row_wise_request(slate.context, candidates), rules, clock.now_us())
    return predictor.explain(query, label)


def _display_values(plan: ModelSpec, example: Mapping[str, FeatureValue]) -> dict[str, str]:
    """Return each feature's value as display text. A feature cross shows the values that it combines."""
    from trilith.cli.predict import format_value

    features = {feature.name: feature for feature in plan.examples.features.features}
    values = {**example, **_computed_features(plan, example)}

    def display_value(name: str) -> str:
        feature = features[name]
        if feature.reads == "features":
            return " × ".join(map(display_value, feature.member_names))
        if not feature.columns:
            return "now" if feature.reads == "time" else "from the stream"
        absent = "missing" if feature.attribute_of is None else "last known value"
        return " × ".join(format_value(values.get(column)) or absent for column in feature.columns)

    return {name: display_value(name) for name in features}


def _computed_features(
    plan: ModelSpec, example: Mapping[str, FeatureValue]
) -> dict[str, FeatureValue]:
    """Return the example's value in each of the job's computed columns."""
    from trilith.model.columns.values import python_value
    from trilith.serving.predict.inputs import input_fields
    from trilith.serving.predict.query import QueryRules, read_query
    from trilith.serving.requests import row_wise_request

    spec = plan.examples.features
    if not spec.computed:
        return {}

    rules = QueryRules(input_fields(spec), max_candidates=1)
    query = read_query(row_wise_request({}, [example]), rules, now_us=0)
    # A computed column ends up in the batch of the candidates or in that of the context.
    batches = [
        batch
        for batch in spec.with_computed_columns(query.candidates, query.context)
        if batch is not None
    ]
    return {
        column.name: python_value(batch.column(column.name)[0])
        for column in spec.computed
        for batch in batches
        if column.name in batch.schema.names
    }


def _group_contributions(
    plan: ModelSpec, contributions: Sequence[Contribution]
) -> list[tuple[Contribution, int]]:
    """Sum the contributions of the statistics of each ID feature or pair, and return each sum with its number of terms.

    Counts are matched by name, such as "item click rate 1h rank", because a server may track other pairs. That one
    joins the group "item, as counted". A statistic whose name starts with no feature or pair joins "page, as counted".
    Every other feature keeps its own contribution.
    """
    from trilith.model.explanation import Contribution
    from trilith.model.features.statistic import Statistic

    spec = plan.examples.features
    if not spec.counted_feature_names:
        return [(contribution, 1) for contribution in contributions]

    ungrouped = {feature.name for feature in spec.features if not isinstance(feature, Statistic)}
    ids = {
        *(feature.name for feature in spec.fid_features),
        *(spec.pair_counts.key_features if spec.pair_counts else ()),
    }
    # The name of a statistic joins a pair of features with one of these two separators.
    pairs = [
        f"{first}{separator}{other}"
        for first in ids
        for other in ids
        for separator in (" & ", " > ")
    ]
    # A pair's name starts with the name of its first feature, so pairs must match first.
    longest_first = sorted([*ids, *pairs], key=len, reverse=True)

    groups: dict[str, tuple[Contribution, int]] = {}
    for contribution in contributions:
        name = contribution.feature
        if name not in ungrouped:
            subject = next((key for key in longest_first if name.startswith(f"{key} ")), "page")
            name = f"{subject}, as counted"

        total, count = groups.get(name, (Contribution(name, alone=0.0, together=0.0), 0))
        alone = total.alone + contribution.alone
        together = total.together + contribution.together
        groups[name] = Contribution(name, alone, together), count + 1
    return list(groups.values())


def _explanation_to_json(
    plan: ModelSpec, example: Mapping[str, FeatureValue], prediction: ExplainedPrediction
) -> dict[str, Any]:
    from trilith.cli.predict import version_json

    explanation = prediction.explanation
    values = _display_values(plan, example)
    return {
        "probability": prediction.probability,
        "logit": explanation.logit,
        "baseline": explanation.baseline,
        "contributions": [
            {
                "feature": contribution.feature,
                "value": values.get(contribution.feature, ""),
                "contribution": contribution.total,
                "alone": contribution.alone,
                "together": contribution.together,
                "unknown_fids": prediction.unknown_fids.get(contribution.feature, 0),
            }
            for contribution, _ in _group_contributions(plan, explanation.contributions)
        ],
        **version_json(prediction),
    }


def _contributions_table(
    plan: ModelSpec,
    example: Mapping[str, FeatureValue],
    prediction: ExplainedPrediction,
    label: str,
) -> Table:
    from rich.table import Table

    from trilith.base import formatting

    explanation = prediction.explanation
    values = _display_values(plan, example)
    table = Table("feature", "value", show_footer=True)
    table.columns[0].footer = "logit"
    label_name = label or plan.examples.output_names[0]
    table.columns[1].footer = f"{label_name} {prediction.probability:.4f}"
    table.add_column("contribution", justify="right", footer=f"{explanation.logit:+.4f}")
    table.add_column("alone", justify="right")
    table.add_column("together", justify="right")

    table.add_row("", "no feature is known", f"{explanation.baseline:+.4f}", "", "")
    grouped = _group_contributions(plan, explanation.contributions)
    for contribution, count in sorted(grouped, key=lambda pair: -abs(pair[0].total)):
        unknown = " (no embedding)" if prediction.unknown_fids.get(contribution.feature) else ""
        # A group of statistics has no value of its own.
        value = (
            values.get(contribution.feature)
            or f"{formatting.format_count(count, 'number')} of the stream"
        )
        table.add_row(
            contribution.feature,
            f"{value}{unknown}",
            f"{contribution.total:+.4f}",
            f"{contribution.alone:+.4f}",
            f"{contribution.together:+.4f}",
        )
    return table


def _show_largest_weights(
    plan: JobConfig, slot: str, rows: int, epoch: str | None, *, as_json: bool
) -> None:
    from trilith.base.errors import NoStoreError
    from trilith.cli.admin.inspection import slots_to_json
    from trilith.cli.terminal.console import make_console
    from trilith.cluster.admin.offline.store import OfflineStore
    from trilith.serving.exploration.uncertainty import core_uncertainty_fn

    if plan.store is None:
        raise NoStoreError("listing a feature's top IDs")
    store = OfflineStore.open(plan.store.url)
    manifest = store.manifest(epoch)
    number = _resolve_slot(slot, manifest.description.features or ())
    at = str(manifest.at.epoch)
    slots = store.inspect_slot(number, table=None, rows=rows, order="weight", at=at)
    if as_json:
        typer.echo(json.dumps(slots_to_json(slots), indent=2))
        return

    # A row's first column is a linear weight if the model initializes it to zero. A model with its own uncertainty
    # stores sums of evidence instead of weights.
    model = plan.make_model()
    has_linear_weight = model.leading_zeros > 0
    has_weight = has_linear_weight and core_uncertainty_fn(model) is None
    for inspected in slots:
        make_console().print(_largest_weights_table(inspected, has_weight=has_weight))


def _largest_weights_table(slot: InspectedSlot, *, has_weight: bool) -> Table:
    import math

    from rich.table import Table

    from trilith.base import formatting
    from trilith.cli.admin import screen

    table = Table(title=f"{slot.settings}; {slot.rows:,} rows", title_justify="left")
    table.add_column("id")
    for heading in ("weight", "length", "last seen"):
        table.add_column(heading, justify="right")
    for row in slot.examples:
        seen_us = None if row.last_seen_s is None else row.last_seen_s * 1_000_000
        table.add_row(
            screen.format_fid(row.fid) if row.name is None else row.name,
            f"{row.weights[0]:+.4f}" if has_weight else formatting.UNKNOWN,
            f"{math.hypot(*row.weights):.4f}",
            formatting.format_timestamp(seen_us),
        )
    return table


def _resolve_slot(slot: str, features: Features) -> int:
    """Resolve a feature name or slot number to a slot. Raises SpecError."""
    from trilith.base.errors import SpecError

    slots = {feature.name: feature.slot for feature in features if feature.slot is not None}
    if slot in slots:
        return slots[slot]
    if slot.isascii() and slot.isdigit() and int(slot) in slots.values():
        return int(slot)
    known = ", ".join(f"{name} ({number})" for name, number in slots.items())
    raise SpecError(f"the model has no ID feature called {slot!r}; choose one of {known}")
