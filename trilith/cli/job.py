"""The `trilith job` commands: validate a job file, look up its keys, and print its schema."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import AcceptChange, JobFile, Reset, StoreToRead
from trilith.cli.reference import reference

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import Console

    from trilith.cluster.coordinator.checkpointing.recovery import FittedPlan
    from trilith.job.data_notes.data_facts import ColumnFacts, DataFacts
    from trilith.job.plan import JobConfig
    from trilith.model.models.options import ModelOptions


_HELP = """Check a job file, or look up its keys.

\b
Examples:
  trilith job validate my-job.yaml
  trilith job reference train.batch_size
"""

# A table with more features than this is summarized. --json always lists all of them.
_MOST_FEATURES = 50

job_app = typer.Typer(help=_HELP, no_args_is_help=True)


@job_app.command()
def validate(
    job_file: JobFile,
    data: Annotated[
        bool, typer.Option("--data/--no-data", help="Also check a sample of the data.")
    ] = True,
    store: StoreToRead = None,
    reset: Reset = None,
    accept_change: AcceptChange = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Check a job file, its data and its checkpoint store for errors that would stop training.

    Each problem is reported with its file, line and key, and the allowed values. Unless you give --no-data,
    the command parses samples from across the data as training would. The printed recipe can depend on the
    first records, so it may differ with --no-data. If the store has a checkpoint, the command also reports
    how the job has changed since, with the loss on recent records before and after the change.

    \b
    Examples:
      trilith job validate examples/movielens-deepfm.yaml
      trilith job validate my-job.yaml --no-data
      trilith job validate my-job.yaml --json | jq .data.columns
    """
    from trilith.cli.terminal.console import make_console
    from trilith.cluster.coordinator.checkpointing.recovery import check_plan
    from trilith.ingest.errors import SourceError
    from trilith.job import load_job
    from trilith.job.data_notes.notes import collect_data_warnings
    from trilith.job.opening.feedback import check_feedback_path
    from trilith.job.opening.join import is_awaiting_first_events
    from trilith.job.plan import Plan
    from trilith.job.planner import resolve_job_config, resolve_plan
    from trilith.job.replica_memory import check_replica_memory
    from trilith.ps.store.resume import ResumeSpec

    with exit_on_error(str(job_file), as_json=as_json):
        job = load_job(job_file)
        has_data = data and not is_awaiting_first_events(job)
        missing = None
        try:
            plan = (resolve_plan if has_data else resolve_job_config)(job, store=store)
        except SourceError as error:  # describe the job before reporting this
            plan = resolve_job_config(job, store=store)
            missing = error
        wanted = ResumeSpec(None, tuple(reset or ()), accept_change)
        fitted = check_plan(plan, wanted, lambda line: typer.echo(line, err=True))
        check_feedback_path(job)
        check_replica_memory(job, fitted.plan, fitted.rows or {})
        screen = make_console(quiet=as_json)
        _print_plan(screen, fitted.plan, job.settings.model)
        for line in (*fitted.changes, *fitted.plan.warnings):
            screen.print(line, soft_wrap=True)
        if missing is not None:
            raise missing
        found = None
        if data and not has_data:
            screen.print("data  none yet: its stream begins with the first events", soft_wrap=True)
            for note in collect_data_warnings(job, plan.examples, None, workers=plan.train.workers):
                screen.print(f"  {note}", soft_wrap=True)
        elif isinstance(fitted.plan, Plan):
            from trilith.base import formatting
            from trilith.ingest.sources.staged import StagedSource
            from trilith.job.data_notes.data_facts import profile_data

            # The default spinner uses characters that an ASCII terminal lacks.
            with make_console(stderr=True).status("checking the data", spinner="line"):
                found = profile_data(fitted.plan)
            if isinstance(fitted.plan.source, StagedSource):
                until = formatting.format_timestamp(fitted.plan.source.until_us)
                screen.print(f"stages  history up to {until} UTC, then the live stream")
            _print_data_summary(screen, found)
    if as_json:
        typer.echo(json.dumps(_validation_to_json(fitted, found), indent=2))
    with exit_on_error(str(job_file)):
        if found is not None and found.rejection is not None:
            raise found.rejection


job_app.command()(reference)


@job_app.command()
def schema() -> None:
    """Print the JSON schema of job files, for completion and validation in editors.

    \b
    Examples:
      trilith job schema > trilith-job.schema.json
      # then, in the first line of a job file:
      # yaml-language-server: $schema=trilith-job.schema.json
    """
    from trilith.job import job_schema

    found = job_schema()
    # A job with `bandit` needs no model.
    required = [name for name in found["required"] if name != "model"]
    either = {"if": {"required": ["bandit"]}, "else": {"required": ["model"]}}
    typer.echo(json.dumps(found | {"required": required} | either, indent=2))


def _print_plan(screen: Console, plan: JobConfig, model: ModelOptions) -> None:
    from rich.box import SIMPLE_HEAD
    from rich.table import Table
    from rich.text import Text

    from trilith.base import formatting
    from trilith.cli.outcome import show_recipe
    from trilith.job import facts
    from trilith.job.model_recipe import explained_decisions
    from trilith.ps.shard.layer_sync import layer_interval_s

    def print_line(heading: str, text: str) -> None:
        screen.print(Text.assemble((heading, "bold"), "  ", text), soft_wrap=True)

    train = plan.train
    serve = plan.serve
    layers_s = layer_interval_s(plan.shards, serve.layer_sync_interval_s)
    layers = (
        ""
        if layers_s is None
        else f", layers every {formatting.format_seconds(max(layers_s, serve.sync_interval_s))}"
    )
    print_line(
        plan.name,
        f"{len(plan.shards)} shard(s), {serve.replicas} replica(s), model sync every "
        f"{formatting.format_seconds(serve.sync_interval_s)}{layers}",
    )
    features = Table("feature", "kind", "reads", box=SIMPLE_HEAD)
    for heading in ("slot", "table", "ttl", "admission"):
        features.add_column(heading, justify="right" if heading == "slot" else "left")
    listed = facts.summarize_features(plan)
    alike: dict[object, list[facts.FeatureFacts]] = {}
    for feature in listed:
        settings = feature.kind, feature.table, feature.ttl, feature.admission
        alike.setdefault(settings if len(listed) > _MOST_FEATURES else feature, []).append(feature)
    for feature, *others in alike.values():
        slot = "dense" if feature.slot is None else str(feature.slot)
        features.add_row(
            f"{feature.name} and {len(others):,} more" if others else feature.name,
            feature.kind,
            "" if others else feature.reads,
            "" if others and feature.table else slot,
            feature.table or "",
            feature.ttl,
            feature.admission,
        )
    screen.print(features)
    if len(alike) < len(listed):
        print_line("features", f"{len(listed):,} in all; --json lists each one")
    reasons = _general_path_reasons(plan)
    for reason in dict.fromkeys(reasons.values()):
        names = ", ".join(name for name in reasons if reasons[name] == reason)
        print_line("general path", f"{names}: slower in Predict requests, because {reason}")
    print_line("model", facts.describe_model(plan, model))
    show_recipe(screen, explained_decisions(plan.recipe, plan.mode))
    if counted := facts.describe_statistics(plan):
        print_line("statistics", counted)
    for table in facts.summarize_tables(plan):
        print_line(
            f"table {table.name}",
            f"{table.weights} weights + {table.state} floats of state, {table.row_bytes} bytes per row, "
            f"{formatting.format_bytes(table.bytes_per_million)} per million rows with the index",
        )
        print_line("", f"{table.optimizer}; initializer {table.initializer}; {table.capacity}")
    if state := facts.describe_recommender(plan):
        print_line("state", state)
    if plan.examples.named:
        print_line("names", facts.describe_id_name_table(plan))
    if train.unique is not None:
        print_line("unique", facts.describe_deduplication(plan))
    dense = Table(box=SIMPLE_HEAD)
    for heading in ("dense variable", "shape", "floats", "shard"):
        dense.add_column(heading, justify="left" if heading == "dense variable" else "right")
    variables = facts.summarize_dense_vars(plan)
    for variable in variables:
        shape = " × ".join(map(str, variable.shape))
        owner = str(variable.shard) if variable.slices == 1 else f"all {variable.slices}"
        dense.add_row(variable.name, shape, f"{variable.size:,}", owner)
    if variables:
        total = sum(variable.size for variable in variables)
        shapes = plan.make_model().dense_shapes()  # a shape's own optimizer is not the job's
        first = min(variables, key=lambda v: v.name not in shapes or bool(shapes[v.name].optimizer))
        print_line("dense", f"{total:,} floats, {first.optimizer}")
        screen.print(dense)
    if train.standbys:
        print_line("standbys", f"{train.standbys} for each shard")
    print_line("store", facts.describe_store(plan))
    print_line("admin", facts.describe_service(plan.admin))
    print_line("status page", facts.describe_service(plan.status_page))
    print_line("cluster", facts.describe_cluster(plan))


def _general_path_reasons(plan: JobConfig) -> dict[str, str]:
    from trilith.serving.predict.cell_features import general_path_reasons

    return general_path_reasons(plan.examples.features) if "Predict" in plan.task.calls else {}


def _print_data_summary(screen: Console, found: DataFacts) -> None:
    from trilith.base import formatting

    def print_line(text: str) -> None:
        screen.print(text, soft_wrap=True)

    of_them = (
        "" if found.looked_at == found.partitions else f", {found.looked_at:,} of them sampled"
    )
    is_all = found.total == found.records
    total = "" if found.total is None or is_all else f" of {found.total:,}"
    how = ", all read" if is_all else " read, sampled across the data"
    print_line(
        f"data  {formatting.format_count(found.partitions, 'partition')}{of_them}; {found.records:,}{total} records"
        f"{how}"
    )
    if found.first_us is not None:
        print_line(
            f"  from {formatting.format_timestamp(found.first_us or 1)} to {formatting.format_timestamp(found.last_us)} UTC"
        )
    if found.examples:
        several = "" if found.examples == found.usable else f" {found.examples:,} examples,"
        reported = ""
        if found.positives is not None:
            reported = f":{several} {found.positives / found.examples:.1%} positive"
        elif found.mean_label is not None:
            reported = f":{several} mean label {formatting.format_amount(found.mean_label)}"
        print_line(f"  {found.usable:,} records are usable{reported}")
    else:
        print_line("  no record is usable")
    if found.retimed:
        print_line(
            f"  {formatting.format_count(found.retimed, 'event time')} far ahead of neighboring records: the "
            "previous record's time is used instead. If the files are unsorted, set source.order_by"
        )
    for note in found.notes:
        print_line(f"  {note}")
    _print_columns(screen, found.columns)
    values = {reason.reason: reason.value for reason in found.reasons}
    counts = {reason.reason: reason.records for reason in found.reasons}
    for reason, records in formatting.limit_reason_counts(counts):
        mostly = "" if values.get(reason) is None else f", mostly {values[reason]!r}"
        print_line(f"  quarantined: {records:,} × {reason}{mostly}")


def _print_columns(screen: Console, columns: Sequence[ColumnFacts]) -> None:
    from rich.box import SIMPLE_HEAD
    from rich.table import Table

    if (count := len(columns)) > _MOST_FEATURES:
        columns = sorted(columns, key=lambda column: -column.missing)[:10]
        screen.print(
            f"  the 10 of {count:,} columns that are missing most often; --json lists all",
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


def _validation_to_json(fitted: FittedPlan[JobConfig], found: DataFacts | None) -> dict[str, Any]:
    from dataclasses import asdict, replace

    from trilith.job import facts
    from trilith.job.model_recipe import explained_decisions

    plan = fitted.plan
    rejection = None if found is None else found.rejection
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
        "data": None if found is None else asdict(replace(found, rejection=None)),
        "error": None if rejection is None else type(rejection).__name__,
        "message": None if rejection is None else str(rejection),
    }
