"""The summary that `trilith job validate` prints: features, tables, dense variables and services."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.redaction import redact_url
from trilith.base.units import format_duration, format_size
from trilith.job.schema.operator_sections import AdminSection
from trilith.model.features import FidFeature
from trilith.model.features.statistic import Statistic
from trilith.model.models.external import NO_MODEL
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.kernels import index
from trilith.ps.kernels.layout import row_layout
from trilith.ps.shard.inspection import describe_optimizer
from trilith.ps.state.names import filter_name_tables

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.job.plan import JobConfig
    from trilith.job.schema.operator_sections import StatusPageSection
    from trilith.model.features import Feature
    from trilith.model.models.options import ModelOptions
    from trilith.ps.table.spec import SlotPolicy, TableSpec

_WORD_BYTES = 4
# The index of a table that trains per example has 4 rows in each line of 64 bytes (docs/design/tables.md#row-cache).
_SPARSE_INDEX_BYTES = 16


@dataclass(frozen=True, slots=True)
class FeatureFacts:
    """The summary of one feature that `trilith job validate` prints. Dense inputs have no slot or table."""

    name: str
    kind: str
    reads: str
    slot: int | None
    table: str | None
    ttl: str
    admission: str


@dataclass(frozen=True, slots=True)
class TableFacts:
    """The summary of one embedding table on one shard. `bytes_per_million` holds for its first million rows.

    weights, state: The numbers of weights and of optimizer state values in each row.
    """

    name: str
    features: tuple[str, ...]
    weights: int
    state: int
    row_bytes: int
    bytes_per_million: float
    optimizer: str
    initializer: str
    capacity: str


@dataclass(frozen=True, slots=True)
class DenseFacts:
    """The summary of one dense weight tensor. `shard` holds it, unless it is split into several `slices`."""

    name: str
    shape: tuple[int, ...]
    size: int
    optimizer: str
    shard: int
    slices: int


def summarize_features(plan: ModelSpec) -> list[FeatureFacts]:
    policies = {
        (table.name, policy.slot): policy
        for table in plan.shards[0].tables
        for policy in table.slots
    }
    features = [
        feature for feature in plan.examples.features.features if not isinstance(feature, Statistic)
    ]
    return [_summarize_feature(feature, policies) for feature in features]


def summarize_tables(plan: ModelSpec) -> list[TableFacts]:
    """Summarize the embedding tables of one shard."""
    members = plan.examples.features.tables
    tables = [table for table in plan.shards[0].tables if not table.is_state_table]
    return [_summarize_table(table, members[table.name]) for table in tables]


def describe_id_name_table(plan: ModelSpec) -> str:
    table = next(
        (table for table in plan.shards[0].tables if filter_name_tables([table.name])), None
    )
    if table is None:
        return "none are kept (keep_names)"
    named = ", ".join(feature.name for feature in plan.examples.named)
    size = _bytes_per_row(table)
    return f"kept for {named}: {size:.0f} bytes per ID with the index, in each replica as well"


def describe_recommender(plan: ModelSpec) -> str:
    """Describe the memory of a recommender's state tables, or return "" for another model."""
    sizes = {table.name: _bytes_per_row(table) for table in plan.shards[0].tables}
    return plan.retrieval.describe_memory(sizes)


def describe_deduplication(plan: ModelSpec) -> str:
    unique = plan.train.unique
    if unique is None:
        return "records are not deduplicated (source.unique)"
    within = "forever" if unique.within_s is None else format_duration(unique.within_s)
    size = _bytes_per_row(unique.table_spec())
    return f"{unique.column}, remembered {within}: {size:.0f} bytes per event with the index"


def describe_model(plan: ModelSpec, model: ModelOptions) -> str:
    """Return the model type for `trilith job validate`, with a hint if another suits the features better."""
    if not plan.task.has_model:
        return f"none: {NO_MODEL}"
    features = plan.examples.features
    if model.has_layers or not model.by_example or features.pair_counts:
        return model.kind
    has_numbers = any(feature.reads == "number" for feature in features.dense)
    if features.statistics is None and not has_numbers:
        return model.kind
    what = "statistics" if features.statistics is not None else "numbers"
    return f"{model.kind}; deepfm suits {what} better, because its layers learn their interactions"


def describe_statistics(plan: ModelSpec) -> str:
    """Describe the windows of the statistics, or suggest them to a ranking job with none."""
    statistics = plan.examples.features.statistics
    if statistics is not None:
        windows = ", ".join(map(format_duration, statistics.windows_s))
        return f"counted per ID over {windows}"
    if plan.train.metrics.impressions:
        return (
            "off; for slates, `statistics: auto` gives the model each ID's recent impression and click "
            "counts"
        )
    return ""


def summarize_dense_vars(plan: ModelSpec) -> list[DenseFacts]:
    return [
        DenseFacts(
            name=variable.name,
            shape=variable.shape,
            size=variable.size,
            optimizer=describe_optimizer(variable.optimizer),
            shard=shard.shard,
            slices=1 if variable.held is None else variable.held.shards,
        )
        for shard in plan.shards
        for variable in shard.dense
        # A sliced variable is on several shards, so list only its first slice.
        if variable.held is None or variable.held.shard == 0
    ]


def describe_store(plan: JobConfig) -> str:
    store = plan.store
    if store is None:
        return "none: the model is lost when the run ends; add store: {url: ...} to keep it"

    limits = []
    if store.keep.checkpoints is not None:
        limits.append(f"the latest {store.keep.checkpoints:,}")
        if store.keep.history_s is not None:
            limits.append(f"a few older ones for {format_duration(store.keep.history_s)}")
    if store.keep.age_s is not None:
        limits.append(f"{format_duration(store.keep.age_s)} back")
    if store.keep.bytes is not None:
        limits.append(f"within {format_size(store.keep.bytes)}")
    if store.keep.copies is not None:
        limits.append(f"within {store.keep.copies:g} times the model's size")

    kept = ", ".join(limits) or "all of them"
    every = format_duration(store.interval_s(plan.serve.sync_interval_s))
    if store.checkpoint_every_s is None:
        every += " (less often if they are large)"
    return f"{redact_url(store.url)}, a checkpoint every {every}, kept: {kept}"


def describe_service(service: AdminSection | StatusPageSection | None) -> str:
    if service is None:
        return "off"

    port = "any free port" if service.port == 0 else f"port {service.port}"
    count = len(service.tokens)
    without_tokens = "generated secret" if isinstance(service, AdminSection) else "no token"
    tokens = {0: without_tokens, 1: "token"}.get(count, f"{count} tokens")
    tls = "no TLS"
    if service.tls is not None:
        tls = "TLS" if service.tls.ca is None else "mutual TLS"
    return f"{service.host}, {port}, {tokens}, {tls}"


def describe_cluster(plan: JobConfig) -> str:
    if plan.needs_local_shard:
        return (
            "not possible: per-example updates without kalman need one local shard; set "
            "train.grain: batch"
        )
    if plan.store is None or plan.store.url.startswith("memory:"):
        return "not possible: it needs a store that every machine reaches; add store: {url: ...}"

    cluster = plan.cluster
    serve = plan.serve
    held = f", each with 1/{serve.parts} of the rows" if serve.parts > 1 else ""
    up_to = f" to {cluster.most_workers}" if cluster.most_workers > cluster.workers else ""
    shards = f"{cluster.shards} shard(s), {cluster.standbys} standby(s) each"
    replicas = (
        f"{serve.replicas if cluster.replicas is None else cluster.replicas} replica(s){held}"
    )
    if not cluster.workers:
        return f"{shards}, {replicas}"
    staleness = 0 if plan.train.grain == "example" else cluster.staleness
    return f"{shards}, {cluster.workers}{up_to} worker(s), {replicas}, staleness {staleness}"


def _summarize_feature(
    feature: Feature, policies: dict[tuple[str, int], SlotPolicy]
) -> FeatureFacts:
    reads = " × ".join(feature.member_names or feature.columns) or "event time"
    if not isinstance(feature, FidFeature):
        return FeatureFacts(
            feature.name, feature.kind, reads, slot=None, table=None, ttl="", admission=""
        )
    policy = policies[(feature.table, feature.slot)]
    return FeatureFacts(
        name=feature.name,
        kind=feature.kind,
        reads=reads,
        slot=feature.slot,
        table=feature.table,
        ttl="" if policy.ttl_s is None else format_duration(policy.ttl_s),
        admission=_describe_admission(policy),
    )


def _describe_admission(policy: SlotPolicy) -> str:
    match policy.admission:
        case AdmitAfter(occurrences=n):
            return f"after {n}"
        case AdmitWithProbability(probability=p):
            return f"p = {p:g}"
        case _:
            return ""


def _bytes_per_row(table: TableSpec) -> float:
    """Return the bytes of a row and its index entry, for a table's first million rows."""
    return _summarize_table(table, features=()).bytes_per_million / 1e6


def _sparse_index_bytes(table: TableSpec) -> float:
    """Return the bytes per row of a sparse index, for a table's first million rows."""
    capacity_rows = table.strict_capacity_rows
    if capacity_rows is None:
        return _SPARSE_INDEX_BYTES
    # The index cannot outgrow the space that is reserved for a full table, which ends where its overflow list begins.
    _, overflow_offset_words = index.index_bytes(capacity_rows)
    reserved = overflow_offset_words * _WORD_BYTES
    return min(_SPARSE_INDEX_BYTES, reserved / min(capacity_rows, 1e6))


def _summarize_table(table: TableSpec, features: tuple[str, ...]) -> TableFacts:
    row_bytes = row_layout(table.width, table.state_width).stride * _WORD_BYTES
    initializer = table.initializer
    capacity = "no row limit"
    if table.capacity_rows is not None:
        capacity = f"{table.capacity_rows:,} rows, then {table.on_full}"
    return TableFacts(
        name=table.name,
        features=features,
        weights=table.width,
        state=table.state_width,
        row_bytes=row_bytes,
        bytes_per_million=(row_bytes + _sparse_index_bytes(table)) * 1e6,
        optimizer=describe_optimizer(table.rule),
        initializer=(
            "zeros" if initializer.kind == "zeros" else f"{initializer.kind} {initializer.scale:g}"
        ),
        capacity=capacity,
    )
