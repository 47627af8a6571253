"""Turn a job file into a full configuration (Plan), with defaults filled in and combinations checked."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.ingest.sources.id_fields import IdColumns
from trilith.ingest.stream.events import live
from trilith.job.data_notes.notes import data_notes
from trilith.job.model_recipe import RecipeInputs
from trilith.job.opening.access import admin_section, status_page_section
from trilith.job.opening.base import bases_of
from trilith.job.opening.events import events_section
from trilith.job.opening.feedback import check_feedback_path
from trilith.job.opening.guard import column_checks, guard_of
from trilith.job.opening.join import join_spec, open_join, streams_folder
from trilith.job.opening.runtime import (
    check_cluster,
    cluster_section,
    impressions_topic,
    init_section,
    serve_section,
    store_section,
    train_section,
)
from trilith.job.opening.served import loop_of, served_scores
from trilith.job.opening.source import open_source
from trilith.job.opening.stages import check_stages, open_staged
from trilith.job.plan import ModelPlan, Plan, source_columns
from trilith.job.recipe.calibration import calibration_of
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.definition import definition_of
from trilith.job.recipe.delay import delay_of, with_delay_checked
from trilith.job.recipe.examples import (
    event_time_of,
    explode_of,
    feature_spec,
    label_of,
    named_features,
    unique_events,
)
from trilith.job.recipe.feature_slots import feature_slots
from trilith.job.recipe.negatives import sampling_of
from trilith.job.recipe.recommender import (
    check_recommender,
    impression_reader,
    with_item_attributes,
    with_recommender_tables,
)
from trilith.job.recipe.resolve import resolve_recipe, stored_recipe
from trilith.job.recipe.shards import shard_specs
from trilith.job.recipe.slate_roles import first_records, shown_feature
from trilith.job.recipe.state import with_enrichers, with_state_tables
from trilith.job.recipe.training_mode import training_mode
from trilith.job.schema.compatibility import require, setting_warnings
from trilith.job.schema.document import ErrorLocations
from trilith.job.schema.event_source import FilesSource
from trilith.job.schema.sources import CsvSource, TsvSource
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.features import describe_features
from trilith.model.stages.platt import SCALING
from trilith.model.stages.tiers import BASE
from trilith.ps.store.definition import Definition
from trilith.worker.metrics.earnings import columns_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ingest.stream.events import Source
    from trilith.job.model_recipe import FirstRecords
    from trilith.job.opening.base_models import StoredBases
    from trilith.job.opening.runtime import ProcessCounts
    from trilith.job.plan import TrainedModel
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.served_scores import ServedScores
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.serving_record import ModelSource
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.metrics.spec import MetricsSpec


def resolve(
    job: LoadedJob,
    *,
    source: Source | None = None,
    shards: int | None = None,
    store: str | None = None,
    init_from: str | None = None,
    spread: ProcessCounts | None = None,
    follow: bool = False,
    events_at: str | None = None,
    base: ModelSource | None = None,
    only_trains: bool = False,
) -> Plan:
    """Build a job's full configuration. Raises JobFileError, or SourceError if its source is missing.

    `source`, `shards`, `store`, `init_from` and `base` override the job file, with paths relative to the
    working directory. `spread` gives the process counts of a cluster run, overriding the cluster section.
    `follow` waits for new records unless the job file says otherwise, and checks that feedback reaches
    training. `events_at` is the host:port of an events service to read the streams from, instead of the disk.
    `only_trains` promises that only workers read the source, which may then leave out the strings of IDs.
    """
    settings, errors = job.settings, ErrorLocations(job.document)
    require(job.document)
    cluster = cluster_section(job, errors, spread)
    n_shards = settings.train.shards if shards is None else shards
    if spread is not None:
        n_shards = cluster.shards
    check_recommender(job, errors)
    join_spec(job, errors)
    if settings.stages is not None:
        check_stages(job, errors)
    timed = not isinstance(event_time_of(job, errors), OffsetClock)
    train = replace(train_section(job, errors, timed=timed), delay=delay_of(job, errors))
    bases = bases_of(job, errors, resolve, base)

    def open_first(columns: Sequence[str]) -> Source:
        return source or open_staged(job, columns, errors, follow=follow, events_at=events_at)

    def open_unsorted(columns: Sequence[str]) -> Source:
        assert isinstance(settings.source, FilesSource)  # noqa: S101  # only files are read for encodings
        section = settings.source.model_copy(update={"order_by": None, "follow": False})
        plain = replace(job, settings=settings.model_copy(update={"source": section}))
        return source or open_staged(plain, columns, errors, follow=False)

    look = partial(first_records, open_first)
    served = served_scores(job, train.metrics, follow=follow) if source is None else None
    fit_model = partial(
        _model_plan,
        job,
        n_shards,
        train.metrics,
        errors,
        bases,
        look,
        open_unsorted,
        served,
        is_local=spread is None,
    )
    model = fit_model(None)
    assert model.mode is not None  # noqa: S101  # only a plan without a job file has none
    examples = model.examples
    slate = None if settings.explode else train.metrics.impression_column
    shown = shown_feature(job, examples.features, slate, look)
    loop = None if source else loop_of(job, examples.features.recommended)
    metrics = replace(train.metrics, shown=shown, loop=loop)
    train = replace(model.mode.applied_to(train), metrics=metrics)
    kept = store_section(job, errors, store)
    serve = serve_section(job, errors, None if spread is None else cluster.replicas)

    if follow:
        check_feedback_path(job, errors)

    workers = train.workers if spread is None else cluster.workers
    # Drawn negatives replace some IDs of a record's line. A later job may read the strings of waiting records.
    parses_ids = only_trains and isinstance(settings.source, CsvSource | TsvSource)
    parses_ids &= not (settings.stages or train.delay or getattr(settings.negatives, "draw", None))

    def open_all(examples: ExampleSpec) -> Source:
        needed = source_columns(examples, train)
        optional = dict.fromkeys([*examples.optional_columns, *columns_of(train.metrics.loop)])
        also = [name for name in optional if name not in needed]
        opened = open_staged
        if parses_ids:
            of_events = () if train.unique is None else (train.unique.column,)
            names = examples.id_columns.difference(optional, train.metrics.columns, of_events)
            opened = partial(open_source, ids=IdColumns(names, examples.features.missing))
        return opened(job, needed, errors, also=also, follow=follow, events_at=events_at)

    plan = Plan(
        **vars(model),
        name=job.name,
        source=source or open_all(examples),
        open_source=None if source else open_all,
        train=train,
        serve=serve,
        store=kept,
        init_from=init_section(job, errors, kept, init_from),
        admin=admin_section(job, errors),
        status_page=status_page_section(job, errors),
        tracing=settings.tracing,
        guard=guard_of(job, errors, timed=timed),
        events=events_section(job, errors),
        streams=streams_folder(job) if settings.events or settings.join else None,
        actions="actions" if settings.join is None else settings.join.actions,
        open_join=None if settings.join is None else partial(open_join, job, workers=workers),
        open_topic=impressions_topic(job, errors),
        cluster=cluster,
        fit_model=fit_model,
        parses_ids=parses_ids,
        follow_model=partial(_followed_model, host=job),
        data_notes=partial(data_notes, job, examples, workers=workers),
    )
    if spread is not None:
        if plan.needs_local_shard:
            require(job.document, "cluster without Kalman")
        check_cluster(plan, errors)
    uses = {
        "--cluster": spread,
        "followed source": live(plan.source),
        "batch updates": model.mode.updates.value == "per batch",
    }
    warnings = setting_warnings(job.document, *filter(uses.get, uses))
    return with_delay_checked(replace(plan, warnings=tuple(warnings)), job)


def _followed_model(source: ModelSource, host: LoadedJob) -> FollowedModel:
    from trilith.job.opening.followed_model import followed_model

    return followed_model(source, resolve, host)


def _model_plan(
    job: LoadedJob,
    shards: int,
    metrics: MetricsSpec,
    errors: ErrorLocations,
    bases: StoredBases | None,
    look: FirstRecords,
    open_unsorted: Callable[[Sequence[str]], Source],
    served: ServedScores | None,
    learned: TrainedModel | None,
    *,
    is_local: bool,
) -> ModelPlan:
    own = None if learned is None else learned.description
    base = None if bases is None else bases.snapshots()[0].manifest.description
    of_store, of_base = (None if one is None else stored_recipe(one, job) for one in (own, base))
    is_loaded = learned is not None and learned.is_loaded
    open_new = open_unsorted if learned is None or learned.is_other else None
    given = RecipeInputs(job, errors, look, of_store, of_base, is_loaded, open_new)
    stored = described.features if (described := own or base) else None
    slots = feature_slots(job.settings.features, stored)
    features = feature_spec(job, slots, errors, learned, stored)
    with errors.located_at("label"):
        label = label_of(job, errors)
    recipe, features = resolve_recipe(given, features, label)
    features = with_enrichers(job, features)
    defaults = Defaults(job, learned, recipe)
    if bases is not None:
        with errors.located_at("base"):
            bases = bases.beneath(describe_features(features))
            bases.check()
    stages: dict[str, object] = {BASE: bases, SCALING: calibration_of(job, features, errors)}
    with errors.located_at("model"):
        layout = with_item_attributes(features)
        make_model = defaults.model_maker(layout, features.statistics, stages)
        model = make_model()
    weight = job.settings.weight
    wanted = [*features.columns, *label.columns, *metrics.columns]
    wanted += [] if weight is None else [weight.column]
    checks = column_checks(job, errors)
    wanted += [*checks, *features.counted_numbers]
    explode = explode_of(job, wanted, features, errors)
    examples = ExampleSpec(
        features,
        label,
        event_time_of(job, errors),
        explode,
        named_features(job, features),
        weight,
        sampling_of(job),
        checks,
        served=served,
        impressions=impression_reader(features, model),
        encodings={} if job.settings.join else recipe.labels.value or {},  # a joiner writes 0/1
    )

    unique = unique_events(job, errors)

    def make_shards(number: int) -> tuple[ShardSpec, ...]:
        if len(features.tables) > 1:
            require(job.document, "several tables")
        specs = shard_specs(given, defaults, features, model, number)
        specs = with_recommender_tables(specs, features, model)
        return with_state_tables(specs, features, unique, learned)

    made = make_shards(shards)
    mode = training_mode(given, recipe, features, made, is_local=is_local)
    definition = Definition(json.dumps(definition_of(job, recipe)), str(job.code_folder))
    return ModelPlan(examples, make_model, made, make_shards, recipe, mode, definition)
