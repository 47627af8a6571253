"""A job's resolved settings: a ModelSpec and a Deployment make a JobConfig, and an open source makes it a Plan."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.job.schema.operator_sections import AdminSection, ClusterSection, StatusPageSection
from trilith.serving.config import ServingConfig

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.rpc.service_keys import TracingSection
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.ingest.joiner.process import JoinPlan
    from trilith.ingest.stream.source import Source
    from trilith.job.data_sample import DataSample
    from trilith.job.record_search import RecordSearch
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.records.serving_record import ModelSource
    from trilith.ps.store.settings import InitFromSection, StoreSection
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.guard.settings import GuardSection

    # Gives a search the last records that a checkpoint has trained on (job.opening.trained_records).
    SourceSearcher = Callable[[ModelSpec, Manifest, RecordSearch], None]


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """Where and how a model runs: its store, services and processes. Creating it opens nothing.

    The defaults describe a run in one process without a store. A section is None if the job does not use it.
    streams: The folder of the event logs that the events service and the joiner use.
    actions: The stream that receives feedback.
    separate_joiners: The state folders of the joiners, if the user starts them, so that the job runs none.
    code_hash: The hash of the user's code that the run has pinned, or "" if it has none (base.job_code).
    replaced_stores: The stores of the earlier runs whose replicas this run replaces, if it has another store.
    """

    serve: ServingConfig = field(default_factory=ServingConfig)
    store: StoreSection | None = None
    init_from: InitFromSection | None = None
    admin: AdminSection | None = None
    status_page: StatusPageSection | None = None
    tracing: TracingSection | None = None
    guard: GuardSection | None = None
    events: EventsServiceSection | None = None
    streams: Path | None = None
    actions: str = "actions"
    separate_joiners: tuple[Path, ...] = ()
    cluster: ClusterSection = field(default_factory=ClusterSection)
    code_hash: str = ""
    replaced_stores: tuple[str, ...] = ()

    @property
    def store_url(self) -> str | None:
        return None if self.store is None else self.store.url

    @property
    def needs_ingest_process(self) -> bool:
        """Whether the job needs a process on the cluster that receives or joins events."""
        return bool(self.cluster.replicas) and self.streams is not None


@dataclass(frozen=True, kw_only=True)
class JobConfig(ModelSpec, Deployment):
    """A model with its deployment. This is enough for any process that reads no training data.

    open_join: Opens the joiner's streams, if the job has a joiner.
    open_topic: Opens a Kafka producer for impressions. If None, impressions go to the events service.
    follow_model: Loads another job's model as a challenger.
    search_source: Reads the last trained records again, for the check of a change.
    """

    open_join: Callable[[], AbstractContextManager[JoinPlan]] | None = field(
        default=None, repr=False
    )
    open_topic: Callable[[], Callable[[pa.RecordBatch], None]] | None = None
    follow_model: Callable[[ModelSource], FollowedModel] | None = field(default=None, repr=False)
    search_source: SourceSearcher | None = field(default=None, repr=False)


@dataclass(frozen=True, kw_only=True)
class Plan(JobConfig):
    """A job's configuration with its open source, from which a run is built.

    open_source: Reopens the source for another model.
    shuffles: Whether the source may shuffle new records.
    data_notes: Returns warnings about a source's first records.
    parses_ids: Whether the source may leave out the strings of IDs (docs/design/sources.md#values).
    """

    source: Source
    sample: DataSample | None = None
    open_source: Callable[[ModelSpec], Source] | None = None
    data_notes: Callable[[Source], Sequence[str]] | None = None
    parses_ids: bool = False
    shuffles: bool = False

    @property
    def active_guard(self) -> GuardSection | None:
        """The guard's settings, if the job has replicas, or trains a live model that another job could serve."""
        may_be_served = self.store is not None and self.source.is_live
        return self.guard if self.serve.replicas or may_be_served else None

    def with_stored_model(self, learned: TrainedModel, sample: DataSample | None = None) -> Self:
        """Return the plan adapted to a stored model, as ModelSpec.with_stored_model() does.

        The source is reopened if the stored model needs other columns, the strings of IDs that this plan reads only
        as hashes, or the file order where this plan would shuffle.
        """
        plan = super().with_stored_model(learned, sample or self.sample)
        needs_columns = {*plan.examples.optional_columns} - {*self.examples.optional_columns}
        needs_strings = self.examples.id_columns - plan.examples.id_columns

        # The data may suggest a shuffle, although the stored model has trained on its order as a sequence.
        stored_uses_order = self.recipe.ignores_order.value and not plan.recipe.ignores_order.value
        stored_keeps_ties = self.recipe.has_grouped_ties and not plan.recipe.has_grouped_ties
        is_sequence = stored_uses_order or stored_keeps_ties
        needs_order = self.shuffles and (is_sequence or not plan.recipe.shuffles)

        if self.open_source is not None and (needs_columns or needs_strings or needs_order):
            shuffles = self.shuffles and not needs_order
            return replace(plan, source=self.open_source(plan), shuffles=shuffles)
        return plan


def with_cli_overrides[AnySpec: ModelSpec](
    spec: AnySpec, *, max_examples: int | None, keep_going: bool
) -> AnySpec:
    """Apply command-line overrides to a job configuration. `keep_going` lifts the invalid-record limit."""
    train = spec.train
    if max_examples is not None:
        train = replace(train, max_examples=max_examples)
    if keep_going:
        train = replace(train, max_unusable=None)
    return replace(spec, train=train)
