"""Turn a job file into a JobConfig or a Plan, with defaults filled in and combinations checked."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypedDict, Unpack

from trilith.job.data_notes.notes import collect_data_warnings
from trilith.job.data_sample import DataSample
from trilith.job.model_spec import source_columns
from trilith.job.opening.access import resolve_admin_section, resolve_status_page_section
from trilith.job.opening.events import resolve_events_section
from trilith.job.opening.feedback import check_feedback_path
from trilith.job.opening.guard import resolve_guard
from trilith.job.opening.join import open_join, separate_joiner_folders, streams_folder
from trilith.job.opening.runtime import (
    ProcessCounts,
    check_cluster,
    check_warm_start,
    impressions_producer_factory,
    resolve_cluster_section,
    resolve_init_section,
    resolve_serve_section,
    resolve_store_section,
)
from trilith.job.opening.source_search import SourceSearch
from trilith.job.plan import JobConfig, Plan
from trilith.job.recipe.delay import check_delay_folder
from trilith.job.recipe.shuffle import shuffle_rule
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.sources import CsvSource, TsvSource
from trilith.job.spec_builder import JobSpecBuilder, adapt_spec_to_stream, build_spec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.stream.source import Source
    from trilith.job.model_spec import ModelSpec
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.records.serving_record import ModelSource
    from trilith.serving.server.served_models import FollowedModel


class RunOptions(TypedDict, total=False):
    """The options of a run. Paths are relative to the working directory.

    shards, store, init_from, base: These override the job file.
    spread: The process counts of a cluster run, which override the cluster section.
    follow: Wait for new records unless the job file says otherwise, and check that feedback reaches training.
    """

    shards: int | None
    store: str | None
    init_from: str | None
    base: ModelSource | None
    spread: ProcessCounts | None
    follow: bool


def resolve_job_config(job: LoadedJob, **options: Unpack[RunOptions]) -> JobConfig:
    """Resolve a job's model and deployment without opening its source. Raises JobFileError."""
    config = _build_job_config(job, options, sample=None, reads_own_source=False)
    return _validate_config(config, job, options, is_live=False)


def resolve_plan(
    job: LoadedJob,
    *,
    source: Source | None = None,
    events_at: str | None = None,
    only_trains: bool = False,
    **options: Unpack[RunOptions],
) -> Plan:
    """Resolve a job and open its source. Raises JobFileError, or SourceError if the source is missing.

    source: Replaces the job's source.
    events_at: The host:port of an events service to read the streams from, instead of the disk.
    only_trains: Whether the source is used only for training. It may then hash IDs without keeping their strings.
    """
    settings = job.settings
    follow = options.get("follow", False)

    def open_sample(columns: Sequence[str], is_unsorted: bool) -> Source:
        """Open the source for a DataSample. An unsorted one ignores `order_by`, and does not wait for new records."""
        if source is not None:
            return source
        from trilith.job.opening.stages import open_staged_source

        if not is_unsorted:
            return open_staged_source(job, columns, follow=follow, events_at=events_at, warns=False)
        files = settings.source.model_copy(update={"order_by": None, "follow": False})  # type: ignore[union-attr]
        return open_staged_source(job.with_source(files), columns, follow=False, warns=False)

    sample = DataSample(open_sample)
    config = _build_job_config(job, options, sample=sample, reads_own_source=source is None)
    config = replace(config, search_source=SourceSearch(job, events_at))
    train = config.train

    # A CSV reader is faster if it hashes IDs without creating strings. But strings are needed to generate negatives,
    # which replace IDs within a record, and to save the records that wait for labels, which a later job may read.
    parses_ids = only_trains and isinstance(settings.source, CsvSource | TsvSource)
    parses_ids &= not (settings.stages or train.delay or settings.drawn_negatives)
    reopen = partial(
        open_for_training, job, parses_ids=parses_ids, follow=follow, events_at=events_at
    )

    workers = train.workers if options.get("spread") is None else config.cluster.most_workers
    plan = Plan(
        **vars(config),
        source=source or reopen(config),
        sample=sample,
        open_source=None if source else reopen,
        data_notes=partial(collect_data_warnings, job, config.examples, workers=workers),
        parses_ids=parses_ids,
        shuffles=source is None and shuffle_rule(job, config) is not None,
    )
    return _validate_config(plan, job, options, is_live=plan.source.is_live)


def open_for_training(
    job: LoadedJob,
    spec: ModelSpec,
    *,
    parses_ids: bool = False,
    follow: bool = False,
    events_at: str | None = None,
) -> Source:
    """Open a job's source with the columns that its examples and metrics need. See resolve_plan()."""
    from trilith.ingest.sources.csv.id_fields import IdColumns
    from trilith.job.opening.source import open_source
    from trilith.job.opening.stages import open_staged_source

    examples = spec.examples
    train = spec.train
    shuffle = shuffle_rule(job, spec)

    needed = source_columns(examples, train)
    optional = dict.fromkeys(examples.optional_columns)
    if train.metrics.loop is not None:
        from trilith.worker.metrics.earnings import loop_traffic_columns

        optional |= dict.fromkeys(loop_traffic_columns(train.metrics.loop))
    also = [name for name in optional if name not in needed]

    open_records = open_staged_source
    if parses_ids:
        # Optional columns, and those that the metrics or the deduplication read, keep their strings.
        unique_columns = () if train.unique is None else (train.unique.column,)
        hashed = examples.id_columns.difference(optional, train.metrics.columns, unique_columns)
        open_records = partial(open_source, ids=IdColumns(hashed, examples.features.missing))
    return open_records(job, needed, also=also, follow=follow, events_at=events_at, shuffle=shuffle)


def _build_job_config(
    job: LoadedJob, options: RunOptions, *, sample: DataSample | None, reads_own_source: bool
) -> JobConfig:
    """Resolve the model and every section of the deployment.

    reads_own_source: Whether the run trains on the source in the job file. Only then does a job with a joiner get
        the metrics of its closed loop.
    """
    settings = job.settings
    spread = options.get("spread")
    follow = options.get("follow", False)
    require_compatible(job.document)
    cluster = resolve_cluster_section(job, spread)
    shards = options.get("shards") if spread is None else cluster.shards
    builder = JobSpecBuilder.of(
        job, shards=shards, base=options.get("base"), is_local=spread is None
    )

    if not reads_own_source or settings.join is None:
        spec = builder.new_spec(sample)
    else:
        from trilith.job.opening.served import resolve_closed_loop_spec, served_scores_reader

        served = served_scores_reader(job, builder.train.metrics, follow=follow)
        spec = replace(builder, served=served).new_spec(sample)
        metrics = replace(
            spec.train.metrics,
            loop=resolve_closed_loop_spec(job, spec.examples.features.recommended),
        )
        spec = replace(spec, train=replace(spec.train, metrics=metrics))

    store = resolve_store_section(job, options.get("store"))
    serve = resolve_serve_section(job, None if spread is None else cluster.replicas)
    if follow:
        check_feedback_path(job)
    init_from = resolve_init_section(job, options.get("init_from"))
    check_warm_start(job, init_from, store)

    workers = spec.train.workers if spread is None else cluster.most_workers
    store_url = store.url if store else None
    join_opener = None
    if settings.join is not None:
        join_opener = partial(open_join, job, workers=workers, store_url=store_url)

    return JobConfig(
        **vars(spec),
        serve=replace(
            serve,
            graph_store=store_url,
            is_configured=bool(job.document.value_at(("serve",))),
        ),
        store=store,
        init_from=init_from,
        admin=resolve_admin_section(job),
        status_page=resolve_status_page_section(job),
        tracing=settings.tracing,
        guard=resolve_guard(job),
        events=resolve_events_section(job),
        streams=streams_folder(job) if settings.events or settings.join else None,
        actions="actions" if settings.join is None else settings.join.actions,
        separate_joiners=separate_joiner_folders(job),
        cluster=cluster,
        open_join=join_opener,
        open_topic=impressions_producer_factory(job),
        follow_model=partial(_describe_followed_model, host=job, store=store_url),
        search_source=SourceSearch(job),
    )


def _validate_config[AnyConfig: JobConfig](
    config: AnyConfig, job: LoadedJob, options: RunOptions, *, is_live: bool
) -> AnyConfig:
    """Check that the model suits its deployment and its stream."""
    if config.store is None:
        require_compatible(job.document, "run without a store", at=("store",))
    on_cluster = options.get("spread") is not None
    if on_cluster:
        if config.needs_local_shard:
            require_compatible(job.document, "cluster without Kalman")
        check_cluster(job, config)
    config = adapt_spec_to_stream(config, job, is_live=is_live, on_cluster=on_cluster)
    check_delay_folder(config, job)
    return config


def _describe_followed_model(
    source: ModelSource, host: LoadedJob, store: str | None
) -> FollowedModel:
    from trilith.job.opening.followed_model import describe_followed_model

    return describe_followed_model(source, build_spec, host, store)
