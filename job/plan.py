"""A job, resolved: frozen objects from which a run is built, with nothing left to validate."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.job.operator_sections import ClusterSection
from trilith.ps.buckets import specs_by_shard

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.rpc.tracing import TracingSection
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.ingest.joiner.process import JoinPlan
    from trilith.ingest.stream.events import Source
    from trilith.job.operator_sections import AdminSection, StatusPageSection
    from trilith.job.train_section import TrainSection
    from trilith.model.assemble import ExampleSpec
    from trilith.model.model import Model
    from trilith.ps.shard import ShardSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.serving_record import ModelSource
    from trilith.ps.store.settings import InitFromSection, StoreSection
    from trilith.serving.config import ServingConfig
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.batch_loop import Grain
    from trilith.worker.guard.settings import GuardSection


@dataclass(frozen=True, slots=True)
class Learned:
    """What a store has learned, and what of it begins afresh (ps.store.resume.ResumeSpec.reset)."""

    description: ModelDescription
    reset: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ModelPlan:
    """The part of a plan that goes by what a store has learned: features in order, slots, shards."""

    examples: ExampleSpec
    make_model: Callable[[], Model]
    shards: tuple[ShardSpec, ...]
    make_shards: Callable[[int], tuple[ShardSpec, ...]]
    grain: Grain = "batch"


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything a run needs. make_model gives a model of its own to each thread that asks.

    store, admin, status_page, tracing, guard, events, open_join, init_from: None: there is none. streams: the folder that the last two have; None: there are
    neither. actions: the stream that gets feedback. open_topic: makes what appends to a topic of a broker what is shown, and raises ingest.errors.SinkError; None: the
    events service keeps it. make_shards: the shards of this plan in another number; None
    where nobody but the shards themselves knows. cluster: how it is spread, where it runs on one.
    fit_model: the model's part of the plan for a store that has learned something; None: it is fixed. open_source: the source
    for examples that may have other columns; None: it stays. follow_model: another
    job's model, as its store has it, for the servers of this job; None: they have this one alone. data_notes: what is
    noteworthy of a source's first records; None: nobody looks.
    """

    name: str
    examples: ExampleSpec
    source: Source
    make_model: Callable[[], Model]
    shards: tuple[ShardSpec, ...]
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
    make_shards: Callable[[int], tuple[ShardSpec, ...]] | None = None
    fit_model: Callable[[Learned], ModelPlan] | None = None
    open_source: Callable[[ExampleSpec], Source] | None = None
    follow_model: Callable[[ModelSource], FollowedModel] | None = None
    data_notes: Callable[[Source], Sequence[str]] | None = None

    @property
    def closes_loop(self) -> bool:
        """Whether a process of the job takes events or joins them, where it runs on a cluster."""
        return bool(self.cluster.replicas) and self.streams is not None

    def fitted(self, learned: Learned) -> Plan:
        """The plan with the features in the order and in the slots in which they were learned.

        Fitting it again to what its shards describe changes nothing. Raises JobFileError.
        """
        if self.fit_model is None:
            return self
        model, source = self.fit_model(learned), self.source
        before, now = (one.examples.features.logged for one in (self, model))
        if self.open_source is not None and {*now} - {*before}:
            source = self.open_source(model.examples)
        return replace(
            self,
            examples=model.examples,
            source=source,
            make_model=model.make_model,
            shards=model.shards,
            make_shards=model.make_shards,
            train=replace(self.train, grain=model.grain),
        )

    def shard_specs(self, shards: int) -> tuple[ShardSpec, ...]:
        """The same tables and dense variables on this many shards.

        Raises base.errors.SpecError, or JobFileError, for a number that cannot be.
        """
        if shards == len(self.shards):
            return self.shards
        if self.make_shards is not None:
            return self.make_shards(shards)
        return spread(self.shards, shards)


def with_options(plan: Plan, *, max_examples: int | None, keep_going: bool) -> Plan:
    """The plan with what a command asks for. keep_going: any share of records may be of no use."""
    train = plan.train
    if max_examples is not None:
        train = replace(train, max_examples=max_examples)
    if keep_going:
        train = replace(train, max_unusable=None)
    return replace(plan, train=train)


def source_columns(examples: ExampleSpec, train: TrainSection) -> tuple[str, ...]:
    """The columns of the source that a job reads, each once."""
    # With explode, examples know what metrics want of them.
    of_metrics = train.metrics.columns if examples.explode is None else ()
    of_events = () if train.unique is None else (train.unique.column,)
    return tuple(dict.fromkeys([*examples.columns, *of_metrics, *of_events]))


def spread(specs: Sequence[ShardSpec], shards: int) -> tuple[ShardSpec, ...]:
    """Specifications of all shards of a model, for another number of shards. Raises SpecError."""
    dense = tuple({variable.name: variable for spec in specs for variable in spec.dense}.values())
    tables = tuple(
        table
        if table.capacity_rows is None
        else replace(table, capacity_rows=-(-table.capacity_rows * len(specs) // shards))
        for table in specs[0].tables
    )
    return specs_by_shard(replace(specs[0], tables=tables, dense=dense), shards)
