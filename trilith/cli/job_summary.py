"""The output of `trilith job validate`: a job's plan and a profile of its data, as text or JSON."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from trilith.base import formatting
from trilith.cli.outcome import show_recipe
from trilith.job import facts
from trilith.job.model_recipe import explained_decisions
from trilith.ps.shard.layer_sync import layer_interval_s
from trilith.ps.stream import current_stream_stage
from trilith.serving.predict.cell_features import general_path_reasons

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import Console

    from trilith.cluster.coordinator.checkpointing.recovery import FittedPlan
    from trilith.ingest.sources.staged import StagedSource
    from trilith.job.data_notes.data_facts import ColumnFacts, DataFacts
    from trilith.job.plan import JobConfig
    from trilith.model.models.options import ModelOptions

# A table with more features than this is summarized. --json always lists all of them.
_MOST_FEATURES = 50
# The summary of such a table of columns has this many rows.
_COLUMNS_SHOWN = 10


def describe_stages(source: StagedSource, trained: Sequence[str]) -> list[str]:
    """Return lines that say where the history ends, given the partitions that the job has trained on."""
    source.match_partitions(trained)
    gap = None
    if current_stream_stage(dict.fromkeys(trained, 0)) != "live":
        source.choose_boundary("history")
        source.choose_boundary("live")
        gap = source.describe_gap() or source.describe_late_start()

    until = formatting.format_timestamp(source.live_from_us)
    line = f"stages  history up to {until} UTC, then the live stream"
    return [line] if gap is None else [line, f"  {gap}"]


def print_plan(screen: Console, plan: JobConfig, model: ModelOptions) -> None:
    """Print a job's processes, features, model, tables and services."""
    _print_line(screen, plan.name, _describe_processes(plan))
    _print_features(screen, plan)

    _print_line(screen, "model", facts.describe_model(plan, model))
    show_recipe(screen, explained_decisions(plan.recipe, plan.mode))
    _print_tables(screen, plan)
    _print_dense_variables(screen, plan)

    if plan.train.standbys:
        _print_line(screen, "standbys", f"{plan.train.standbys} for each shard")
    _print_line(screen, "store", facts.describe_store(plan))
    _print_line(screen, "admin", facts.describe_service(plan.admin))
    _print_line(screen, "status page", facts.describe_service(plan.status_page))
    _print_line(screen, "cluster", facts.describe_cluster(plan))


def _print_line(screen: Console, heading: str, text: str) -> None:
    screen.print(Text.assemble((heading, "bold"), "  ", text), soft_wrap=True)


def _describe_processes(plan: JobConfig) -> str:
    serve = plan.serve
    interval = formatting.format_seconds(serve.sync_interval_s)
    text = f"{len(plan.shards)} shard(s), {serve.replicas} replica(s), model sync every {interval}"

    layers_s = layer_interval_s(plan.shards, serve.layer_sync_interval_s)
    if layers_s is not None:
        text += f", layers every {formatting.format_seconds(max(layers_s, serve.sync_interval_s))}"
    return text


def _print_features(screen: Console, plan: JobConfig) -> None:
    features = facts.summarize_features(plan)
    groups = _group_features(features)

    table = Table("feature", "kind", "reads", box=SIMPLE_HEAD)
    for heading in ("slot", "table", "ttl", "admission"):
        table.add_column(heading, justify="right" if heading == "slot" else "left")
    for group in groups:
        table.add_row(*_feature_cells(group))
    screen.print(table)
    if len(groups) < len(features):
        _print_line(screen, "features", f"{len(features):,} in all; --json lists each one")

    reasons = _general_path_reasons(plan)
    for reason in dict.fromkeys(reasons.values()):
        names = ", ".join(name for name in reasons if reasons[name] == reason)
        _print_line(
            screen, "general path", f"{names}: slower in Predict requests, because {reason}"
        )


def _group_features(features: Sequence[facts.FeatureFacts]) -> list[list[facts.FeatureFacts]]:
    """Return the features of each row. If there are many, those with equal settings share a row."""
    if len(features) <= _MOST_FEATURES:
        return [[feature] for feature in features]

    groups: dict[object, list[facts.FeatureFacts]] = {}
    for feature in features:
        settings = (feature.kind, feature.table, feature.ttl, feature.admission)
        groups.setdefault(settings, []).append(feature)
    return list(groups.values())


def _feature_cells(group: Sequence[facts.FeatureFacts]) -> list[str]:
    """Return a group's row. Cells that differ between its features are empty."""
    first, *others = group
    name = first.name
    reads = first.reads
    slot = "dense" if first.slot is None else str(first.slot)
    if others:
        name += f" and {len(others):,} more"
        reads = ""
        if first.table:  # without a table, every feature's slot is "dense"
            slot = ""
    return [name, first.kind, reads, slot, first.table or "", first.ttl, first.admission]


def _print_tables(screen: Console, plan: JobConfig) -> None:
    """Print the embedding tables, and the other state that the shards hold."""
    if statistics := facts.describe_statistics(plan):
        _print_line(screen, "statistics", statistics)

    for table in facts.summarize_tables(plan):
        sizes = (
            f"{table.weights} weights + {table.state} floats of state, {table.row_bytes} bytes per row, "
            f"{formatting.format_bytes(table.bytes_per_million)} per million rows with the index"
        )
        settings = f"{table.optimizer}; initializer {table.initializer}; {table.capacity}"
        _print_line(screen, f"table {table.name}", sizes)
        _print_line(screen, "", settings)

    if state := facts.describe_recommender(plan):
        _print_line(screen, "state", state)
    if plan.examples.named:
        _print_line(screen, "names", facts.describe_id_name_table(plan))
    if plan.train.unique is not None:
        _print_line(screen, "unique", facts.describe_deduplication(plan))


def _print_dense_variables(screen: Console, plan: JobConfig) -> None:
    variables = facts.summarize_dense_vars(plan)
    if not variables:
        return

    # Show the job's dense optimizer, which applies to the variables that declare none themselves.
    shapes = plan.make_model().dense_shapes()
    without_optimizer = {name for name, shape in shapes.items() if not shape.optimizer}
    example = next(
        (variable for variable in variables if variable.name in without_optimizer), variables[0]
    )
    total = sum(variable.size for variable in variables)
    _print_line(screen, "dense", f"{total:,} floats, {example.optimizer}")

    table = Table("dense variable", box=SIMPLE_HEAD)
    for heading in ("shape", "floats", "shard"):
        table.add_column(heading, justify="right")
    for variable in variables:
        shape = " × ".join(map(str, variable.shape))
        owner = str(variable.shard) if variable.slices == 1 else f"all {variable.slices}"
        table.add_row(variable.name, shape, f"{variable.size:,}", owner)
    screen.print(table)


def _general_path_reasons(plan: JobConfig) -> dict[str, str]:
    """Return, by feature, why Predict requests compute it with the general feature code instead of the fast path."""
    return general_path_reasons(plan.examples.features) if "Predict" in plan.task.calls else {}


def print_data_summary(screen: Console, profile: DataFacts) -> None:
    def print_line(text: str) -> None:
        screen.print(text, soft_wrap=True)

    print_line(f"data  {_describe_sample(profile)}")
    if profile.first_us is not None:
        first = formatting.format_timestamp(profile.first_us or 1)  # 0 would print as unknown
        last = formatting.format_timestamp(profile.last_us)
        print_line(f"  from {first} to {last} UTC")
    print_line(f"  {_describe_usable_records(profile)}")

    if profile.retimed:
        print_line(
            f"  {formatting.format_count(profile.retimed, 'event time')} far ahead of neighboring records: the "
            "previous record's time is used instead. If the files are unsorted, set source.order_by"
        )
    for note in profile.notes:
        print_line(f"  {note}")
    _print_columns(screen, profile.columns)

    values = {entry.reason: entry.value for entry in profile.reasons}
    counts = {entry.reason: entry.records for entry in profile.reasons}
    for reason, records in formatting.limit_reason_counts(counts):
        example = "" if values.get(reason) is None else f", such as {values[reason]!r}"
        print_line(f"  quarantined: {records:,} × {reason}{example}")


def _describe_sample(profile: DataFacts) -> str:
    partitions = formatting.format_count(profile.partitions, "partition")
    if profile.looked_at != profile.partitions:
        partitions += f", {profile.looked_at:,} of them sampled"

    if profile.total == profile.records:
        return f"{partitions}; {profile.records:,} records, all read"
    of_total = "" if profile.total is None else f" of {profile.total:,}"
    return f"{partitions}; {profile.records:,}{of_total} records read, sampled across the data"


def _describe_usable_records(profile: DataFacts) -> str:
    if not profile.examples:
        return "no record is usable"

    usable = f"{profile.usable:,} records are usable"
    examples = "" if profile.examples == profile.usable else f" {profile.examples:,} examples,"
    if profile.positives is not None:
        return f"{usable}:{examples} {profile.positives / profile.examples:.1%} positive"
    if profile.mean_label is not None:
        return f"{usable}:{examples} mean label {formatting.format_amount(profile.mean_label)}"
    return usable


def _print_columns(screen: Console, columns: Sequence[ColumnFacts]) -> None:
    count = len(columns)
    if count > _MOST_FEATURES:
        columns = sorted(columns, key=lambda column: -column.missing)[:_COLUMNS_SHOWN]
        screen.print(
            f"  the {_COLUMNS_SHOWN} of {count:,} columns that are missing most often; --json lists all",
            soft_wrap=True,
        )

    table = Table("feature", "column", box=SIMPLE_HEAD)
    for heading in ("missing", "ids", "least", "most"):
        table.add_column(heading, justify="right")
    for column in columns:
        table.add_row(
            column.feature,
            column.column,
            "" if not column.missing else f"{column.missing:.1%}",
            "" if column.distinct is None else f"{column.distinct:,}",
            *("" if edge is None else f"{edge:g}" for edge in (column.least, column.most)),
        )
    if columns:
        screen.print(table)


def validation_to_json(fitted: FittedPlan[JobConfig], profile: DataFacts | None) -> dict[str, Any]:
    plan = fitted.plan
    rejection = None if profile is None else profile.rejection
    return {
        "job": plan.name,
        "recipe": explained_decisions(plan.recipe, plan.mode),
        "features": [asdict(feature) for feature in facts.summarize_features(plan)],
        "general_path": _general_path_reasons(plan),
        "tables": [asdict(table) for table in facts.summarize_tables(plan)],
        "names": [feature.name for feature in plan.examples.named],
        "dense": [asdict(variable) for variable in facts.summarize_dense_vars(plan)],
        "store": facts.describe_store(plan),
        "changes": list(fitted.changes),
        "warnings": list(plan.warnings),
        "data": None if profile is None else asdict(replace(profile, rejection=None)),
        "error": None if rejection is None else type(rejection).__name__,
        "message": None if rejection is None else str(rejection),
    }
