"""Build a ModelSpec from a job file. Decisions that depend on the data use only the sample that the caller passes."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from trilith.job.model_recipe import RecipeInputs
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.job.opening.base import open_base_models
from trilith.job.opening.guard import column_checks
from trilith.job.opening.join import resolve_join_spec
from trilith.job.opening.runtime import resolve_training
from trilith.job.recipe.calibration import resolve_calibration
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.definition import model_definition
from trilith.job.recipe.delay import with_delay
from trilith.job.recipe.examples import (
    build_feature_spec,
    features_with_stored_names,
    resolve_availability,
    resolve_event_time,
    resolve_explode,
)
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.recipe.lookup import check_lookup_features
from trilith.job.recipe.negatives import resolve_negative_sampling
from trilith.job.recipe.objective import with_objectives
from trilith.job.recipe.recommender import (
    with_item_attributes,
    with_retrieval_tables,
)
from trilith.job.recipe.removed_inputs import with_removed_inputs
from trilith.job.recipe.resolve import resolve_recipe, stored_recipe
from trilith.job.recipe.retrieval_loss import with_item_sampling
from trilith.job.recipe.shards import build_shard_specs
from trilith.job.recipe.shuffle import IS_ORDERED
from trilith.job.recipe.slate_roles import slate_item_feature
from trilith.job.recipe.state import with_enrichers, with_state_tables
from trilith.job.recipe.training_mode import decide_training_mode
from trilith.job.schema.compatibility import has_traits, require_compatible, setting_warnings
from trilith.job.tasks import task_of
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.features.spec import FeatureSpec, describe_features
from trilith.model.pipeline import find_module_core
from trilith.model.stages.platt import SCALING
from trilith.model.stages.tiers import BASE
from trilith.ps.store.records.definition import Definition
from trilith.worker.stream.known_records import KnownRecords

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.data_sample import DataSample
    from trilith.job.opening.base_models import StoredBases
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.served_scores import ServedScores
    from trilith.model.model import Model
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.records.serving_record import ModelSource
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.event_keys import UniqueEvents


def build_spec(job: LoadedJob, base: ModelSource | None = None) -> ModelSpec:
    """Return a job's model spec without reading its data. Raises JobFileError.

    Call with_stored_model() on the result to match it to a checkpoint.

    base: Overrides the job file of the base model.
    """
    require_compatible(job.document)
    return adapt_spec_to_stream(JobSpecBuilder.of(job, base=base).new_spec(None), job)


def adapt_spec_to_stream[AnySpec: ModelSpec](
    spec: AnySpec, job: LoadedJob, *, is_live: bool = False, on_cluster: bool = False
) -> AnySpec:
    """Return a copy of the spec with this run's warnings, and without the label delay if the stream is live."""
    uses = {
        "--cluster": on_cluster,
        "followed source": is_live,
        "batch updates": spec.mode and spec.mode.updates.value == "per batch",
    }
    active_uses = [use for use, applies in uses.items() if applies]
    warnings = (*spec.warnings, *setting_warnings(job.document, *active_uses))
    return replace(spec, warnings=warnings, train=with_delay(spec.train, is_live=is_live))


@dataclass(frozen=True, slots=True)
class JobSpecBuilder:
    """The settings that define a job's model.

    is_local: Whether the job runs in one process.
    served: Reads from each example the prediction that a server logged with the impression, if any.
    """

    job: LoadedJob
    train: TrainingSettings
    shards: int
    bases: StoredBases | None
    is_local: bool
    served: ServedScores | None = None

    @classmethod
    def of(
        cls,
        job: LoadedJob,
        *,
        shards: int | None = None,
        base: ModelSource | None = None,
        is_local: bool = True,
    ) -> Self:
        """Check the keys that concern the model, and open its base model. Raises JobFileError."""
        task_of(job).check()
        resolve_join_spec(job)
        if job.settings.stages is not None:
            from trilith.job.opening.stages import check_stages

            check_stages(job)

        return cls(
            # The environment may hold secrets, and the model needs none.
            replace(job, environment={}),
            resolve_training(job),
            job.settings.train.shards if shards is None else shards,
            open_base_models(job, build_spec, base),
            is_local,
        )

    def for_other_job(self, job: LoadedJob) -> JobSpecBuilder:
        """Return a builder for another version of the job file, with the same base models."""
        bases = None if job.settings.base is None else self.bases
        return JobSpecBuilder(job, resolve_training(job), shards=1, bases=bases, is_local=True)

    def new_spec(self, sample: DataSample | None) -> ModelSpec:
        """Return the spec of a new model, and choose the item feature for the popularity baseline in its metrics."""
        spec = self.build(None, sample)
        metrics = spec.train.metrics
        slate = None if self.job.settings.explode else metrics.impression_column
        shown = slate_item_feature(self.job, spec.examples.features, slate, sample)
        return replace(spec, train=replace(spec.train, metrics=replace(metrics, shown=shown)))

    def build(self, learned: TrainedModel | None, sample: DataSample | None) -> ModelSpec:
        """Return the spec that matches the stored model `learned`, or a new model's spec. Raises JobFileError."""
        job = self.job
        bases = self.bases
        task = task_of(job)
        trained = None if learned is None else learned.description
        base = None if bases is None else bases.snapshots()[0].manifest.description
        inputs = RecipeInputs(
            job,
            data=sample,
            stored=None if trained is None else stored_recipe(trained, job),
            base=None if base is None else stored_recipe(base, job),
            is_loaded=learned is not None and learned.is_loaded,
            is_new=learned is None or learned.is_other,
            stored_features=None if trained is None else trained.features,
        )

        earlier = trained or base
        stored = earlier.features if earlier else None
        slots = assign_slots(job.settings.features, stored)
        features = build_feature_spec(job, slots, learned, stored)
        check_lookup_features(job, features)
        with job.located_at("label"):
            label = task.target()
        recipe, features = resolve_recipe(inputs, features)
        features = with_enrichers(job, features)
        recipe, features = with_removed_inputs(inputs, trained, recipe, features)
        defaults = Defaults(job, learned, recipe)

        if bases is not None:
            with job.located_at("base"):
                bases = replace(bases, features=describe_features(features))
                bases.check()
        stages: dict[str, object] = {
            BASE: bases,
            SCALING: resolve_calibration(job, features),
        }

        with job.located_at("model"):
            layout = with_item_attributes(features, recipe)
            layout = replace(layout, replaces_zeros=recipe.replaces_zeros)
            make_model = defaults.model_factory(layout, features.statistics, stages)
            model = make_model()
            metrics = self.train.metrics
            if not task.plans_pushes:  # a feed's click model calibrates the logits of its scorer
                metrics = with_objectives(metrics, model)

        if recipe.is_grouped or not has_traits(job.document, IS_ORDERED):
            metrics = replace(metrics, unordered="all")
        elif recipe.has_grouped_ties:
            metrics = replace(metrics, unordered="ties")

        weight = job.settings.weight
        checks = column_checks(job)
        columns = [*features.columns, *label.columns, *self.train.metrics.columns]
        if weight is not None:
            columns.append(weight.column)
        columns += [*checks, *features.averaged_columns]
        features = with_item_sampling(job, features, model)
        explode = resolve_explode(job, columns, features)
        examples = ExampleSpec(
            features,
            label,
            resolve_event_time(job),
            explode,
            features_with_stored_names(job, features),
            weight,
            resolve_negative_sampling(job, recipe),
            checks,
            served=self.served,
            impressions=task.retrieval(features).impression_reader(model),
            # A joiner always writes binary labels as 0 and 1, so its examples need no inferred encoding.
            encodings={} if job.settings.join else recipe.labels.value or {},
            availability=resolve_availability(job, features),
        )

        make_shards = _ShardFactory(defaults, features, make_model, self.train.unique)
        shards = make_shards(self.shards, model)
        mode = decide_training_mode(inputs, recipe, features, model, shards, is_local=self.is_local)
        core = find_module_core(model)
        is_timed = not isinstance(examples.event_time, OffsetClock)
        known = KnownRecords(recipe.trained_before, bases, is_timed)
        return ModelSpec(
            name=job.name,
            task=task,
            examples=examples,
            make_model=make_model,
            shards=shards,
            train=mode.apply_to(replace(self.train, metrics=metrics, known_records=known)),
            recommend=job.settings.serve.recommend,
            recipe=recipe,
            mode=mode if task.has_model else None,
            definition=Definition(json.dumps(model_definition(job, recipe)), str(job.code_folder)),
            make_shards=make_shards,
            builder=self,
            warnings=() if core is None else core.training_warnings(),
        )


@dataclass(frozen=True, slots=True)
class _ShardFactory:
    """Builds the tables and dense variables of one model for any number of shards."""

    defaults: Defaults
    features: FeatureSpec
    make_model: Callable[[], Model]
    unique: UniqueEvents | None

    def __call__(self, shards: int, model: Model | None = None) -> tuple[ShardSpec, ...]:
        model = model or self.make_model()
        features = self.features
        if len(features.tables) > 1:
            require_compatible(self.defaults.job.document, "several tables")
        specs = build_shard_specs(self.defaults, features, model, shards)
        retrieval = task_of(self.defaults.job).retrieval(features)
        specs = with_retrieval_tables(retrieval, specs, model)
        return with_state_tables(
            specs,
            features,
            retrieval.logs(),
            self.unique,
            self.defaults.learned,
            follows_ids=self.defaults.recipe.state_follows_ids,
        )
