"""The plan: a validated, immutable form of a job file, from which a run is built."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.job.model_recipe import ModelRecipe
from trilith.job.schema.operator_sections import ClusterSection
from trilith.ps.shard.buckets import specs_by_shard

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.rpc.tracing import TracingSection
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.ingest.joiner.process import JoinPlan
    from trilith.ingest.stream.events import Source
    from trilith.job.model_recipe import TrainingMode
    from trilith.job.schema.operator_sections import AdminSection, StatusPageSection
    from trilith.job.schema.train_section import TrainSection
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.model import Model
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.definition import Definition
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.serving_record import ModelSource
    from trilith.ps.store.settings import InitFromSection, StoreSection
    from trilith.serving.config import ServingConfig
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.guard.settings import GuardSection


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """The description of a model in a checkpoint store, and the names of the weights to reset on resume.

    is_loaded: Whether the model is used as it was trained, as by `trilith score`, rather than resumed by its job.
    is_other: Whether it is another job's model, from which this job starts (init_from).
    """

    description: ModelDescription
    reset: tuple[str, ...] = ()
    is_loaded: bool = False
    is_other: bool = False


@dataclass(frozen=True)
class ModelPlan:
    """The job settings that depend on the stored model: recipe, feature order, slots and shards."""

    examples: ExampleSpec
    make_model: Callable[[], Model]
    shards: tuple[ShardSpec, ...]
    make_shards: Callable[[int], tuple[ShardSpec, ...]] | None = None
    recipe: ModelRecipe = field(default_factory=ModelRecipe)
    mode: TrainingMode | None = None
    definition: Definition | None = None


@dataclass(frozen=True, kw_only=True)
class Plan(ModelPlan):
    """Everything needed to run a job. A field is None if the job does not use or support it.

    make_model: Creates a model. Each thread needs its own.
    open_topic: Opens a Kafka producer for impressions. If None, impressions go to the events service.
    streams: The folder of the event logs that `events` and `open_join` use.
    actions: The stream that receives feedback.
    make_shards: Returns the shard specs for another shard count.
    fit_model: Adapts the feature order and slots to a stored model.
    open_source: Reopens the source with different columns.
    follow_model: Loads another job's model as a challenger.
    definition: The keys that concern the model, which the store keeps.
    data_notes: Returns warnings about a source's first records.
    warnings: The settings that this run ignores or limits.
    """

    name: str
    source: Source
    train: TrainSection
    serve: ServingConfig
    store: StoreSection | None = None
    init_from: InitFromSection | None = None
    admin: AdminSection | None = None
    status_page: StatusPageSection | None = None
    tracing: TracingSection | None = None
    guard: GuardSection | None = None
    events: EventsServiceSection | None = None
    open_join: Callable[[], AbstractContextManager[JoinPlan]] | None = None
    open_topic: Callable[[], Callable[[pa.RecordBatch], None]] | None = None
    streams: Path | None = None
    actions: str = "actions"
    cluster: ClusterSection = field(default_factory=ClusterSection)
    fit_model: Callable[[TrainedModel], ModelPlan] | None = None
    open_source: Callable[[ExampleSpec], Source] | None = None
    follow_model: Callable[[ModelSource], FollowedModel] | None = None
    data_notes: Callable[[Source], Sequence[str]] | None = None
    warnings: tuple[str, ...] = ()
    parses_ids: bool = False  # whether the source may leave out the strings of IDs (ADR 0138)

    @property
    def closes_loop(self) -> bool:
        """Whether the job needs a process on the cluster that receives or joins events."""
        return bool(self.cluster.replicas) and self.streams is not None

    @property
    def needs_local_shard(self) -> bool:
        """Whether the job demands per-example updates with an optimizer other than Kalman."""
        rules = [table.stored_rule for table in self.shards[0].tables]
        return self.train.grain == "example" and "kalman" not in rules

    def fitted(self, learned: TrainedModel) -> Plan:
        """Return a copy of the job configuration that uses the recipe, feature order and slots of a stored model."""
        if self.fit_model is None:
            return self
        model, source = self.fit_model(learned), self.source
        before, now = (one.examples.optional_columns for one in (self, model))
        needs_strings = self.examples.id_columns - model.examples.id_columns
        if self.open_source is not None and ({*now} - {*before} or needs_strings):
            source = self.open_source(model.examples)
        train = model.mode.applied_to(self.train) if model.mode else self.train
        return replace(self, **vars(model), source=source, train=train)

    def shard_specs(self, shards: int) -> tuple[ShardSpec, ...]:
        """Return the shard specs for another shard count. Raises SpecError or JobFileError if it is invalid."""
        if shards == len(self.shards):
            return self.shards
        if self.make_shards is not None:
            return self.make_shards(shards)
        return spread(self.shards, shards)


def with_options(plan: Plan, *, max_examples: int | None, keep_going: bool) -> Plan:
    """Apply command-line overrides to a job configuration. `keep_going` lifts the invalid-record limit."""
    train = plan.train
    if max_examples is not None:
        train = replace(train, max_examples=max_examples)
    if keep_going:
        train = replace(train, max_unusable=None)
    return replace(plan, train=train)


def source_columns(examples: ExampleSpec, train: TrainSection) -> tuple[str, ...]:
    """Return the distinct source columns that a job reads."""
    # With explode, the example spec already includes the columns that the metrics need.
    of_metrics = train.metrics.columns if examples.explode is None else ()
    of_events = () if train.unique is None else (train.unique.column,)
    of_labels = () if train.delay is None else train.delay.columns
    return tuple(dict.fromkeys([*examples.columns, *of_metrics, *of_events, *of_labels]))


def spread(specs: Sequence[ShardSpec], shards: int) -> tuple[ShardSpec, ...]:
    """Return a model's shard specs, redistributed over another number of shards. Raises SpecError."""
    dense = tuple({variable.name: variable for spec in specs for variable in spec.dense}.values())
    tables = tuple(
        table
        if table.capacity_rows is None
        else replace(table, capacity_rows=-(-table.capacity_rows * len(specs) // shards))
        for table in specs[0].tables
    )
    return specs_by_shard(replace(specs[0], tables=tables, dense=dense), shards)
