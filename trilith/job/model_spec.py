"""A model as a value: everything that is needed to train it or predict with it, wherever it runs."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Protocol, Self

from trilith.job.model_recipe import ModelRecipe, TrainingMode
from trilith.job.tasks.retrieval import SampledModel
from trilith.job.tasks.task import Task
from trilith.model.features.vector import EncodedText
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.store.description import ModelDescription, describe_model

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.job.data_sample import DataSample
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.tasks.retrieval import Retrieval
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.model import Model
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.records.definition import Definition
    from trilith.ps.store.removals.skips import SkipHistory
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.weights import WeightSource
    from trilith.worker.learner_factory import ModelParts
    from trilith.worker.learning.id_rules import IdRules
    from trilith.worker.settings import TrainingSettings


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """A model in a checkpoint store, and how a job uses it.

    reset: The names of the weights that are reinitialized when the job resumes.
    is_loaded: Whether the model is only loaded for use, as by `trilith score`, and not resumed by its job.
    is_other: Whether the model belongs to another job, and this job warm-starts from it (init_from).
    """

    description: ModelDescription
    reset: tuple[str, ...] = ()
    is_loaded: bool = False
    is_other: bool = False


class BaseModels(Protocol):
    """The snapshots of another job that a model trains on top of (job.opening.base_models)."""

    @property
    def spec(self) -> ModelSpec: ...

    def trained_skips(self, history: SkipHistory) -> Skips:
        """Return the skipped ranges that the newest base model has trained on. Raises StoreError."""
        ...


class SpecBuilder(Protocol):
    """Rebuilds a spec from the job settings that it came from (job.spec_builder)."""

    @property
    def job(self) -> LoadedJob: ...

    @property
    def bases(self) -> BaseModels | None: ...

    def for_other_job(self, job: LoadedJob) -> SpecBuilder:
        """Return a builder for another version of the job file, with the same base models."""
        ...

    def build(self, learned: TrainedModel | None, sample: DataSample | None) -> ModelSpec:
        """Return a spec that matches the stored model `learned`, or a new model's spec if None. Raises JobFileError."""
        ...


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """A model's features, labels, recipe and tables, and how it trains. It holds no weights and can be pickled.

    make_model: Creates the layers that compute predictions and gradients. Each thread needs its own.
    recommend: The settings of top-k retrieval, which training needs for its metrics.
    definition: The part of the job file that defines the model. Checkpoints store it.
    warnings: Messages for the user about settings that are ignored or limited.
    make_shards: Builds the shard specs for another number of shards. None if there is no job file.
    builder: Rebuilds this spec to match a stored model. None if there is no job file.
    """

    name: str
    examples: ExampleSpec
    make_model: Callable[[], Model]
    shards: tuple[ShardSpec, ...]
    train: TrainingSettings
    task: Task = field(default_factory=Task)
    recommend: RecommendSettings | None = None
    recipe: ModelRecipe = field(default_factory=ModelRecipe)
    mode: TrainingMode | None = None
    definition: Definition | None = None
    warnings: tuple[str, ...] = ()
    make_shards: Callable[[int], tuple[ShardSpec, ...]] | None = field(default=None, repr=False)
    builder: SpecBuilder | None = field(default=None, repr=False)

    @staticmethod
    def of(spec: ModelSpec) -> ModelSpec:
        """Return only the model of a job's configuration, without its deployment or source."""
        return ModelSpec(
            **{spec_field.name: getattr(spec, spec_field.name) for spec_field in fields(ModelSpec)}
        )

    @property
    def retrieval(self) -> Retrieval:
        return self.task.retrieval(self.examples.features)

    @property
    def needs_local_shard(self) -> bool:
        """Whether the model needs a single shard in the worker's process.

        Per-example updates need one, unless they use the Kalman optimizer.
        """
        rules = [table.update_rule_id for table in self.shards[0].tables]
        return self.train.grain == "example" and "kalman" not in rules

    def with_stored_model(self, learned: TrainedModel, sample: DataSample | None = None) -> Self:
        """Return a copy that uses the recipe, feature order and slots of a stored model. Raises JobFileError.

        sample: The data from which to infer any decisions that the stored recipe lacks.
        """
        if self.builder is None:
            return self
        built = self.builder.build(learned, sample)
        train = built.mode.apply_to(self.train) if built.mode else self.train
        train = replace(train, known_records=built.train.known_records)
        return replace(self, **vars(replace(built, train=train, warnings=self.warnings)))

    def with_pinned_encoders(self) -> Self:
        """Return a copy whose text encoders are pinned to one version for all processes and runs.

        Downloads the encoders if necessary. Raises JobFileError.
        """
        texts = (text for text in self.examples.features.dense if isinstance(text, EncodedText))
        unpinned = tuple(text.name for text in texts if not (text.checksum or text.is_legacy))
        if not unpinned:
            return self
        return self.with_stored_model(TrainedModel(describe_model(self.shards), reset=unpinned))

    def shard_specs(self, shards: int) -> tuple[ShardSpec, ...]:
        """Return the shard specs for another shard count. Raises SpecError or JobFileError if it is invalid."""
        if shards == len(self.shards):
            return self.shards
        if self.make_shards is not None:
            return self.make_shards(shards)
        return redistribute_shards(self.shards, shards)

    def parts(self) -> ModelParts:
        """Return everything that a worker needs to train this model, other than `make_model` and `train`."""
        from trilith.worker.learner_factory import ModelParts

        features = self.examples.features
        general = ModelParts(
            features.layout,
            self.shards,
            features.enrichers,
            stride=features.stride or 1,
            id_rules=self.id_rules(),
        )
        sampled = None
        if self.recommend is not None:
            sampled = SampledModel(self.make_model, self.recommend, self.recipe.checks_towers)
        return self.retrieval.worker_parts(general, sampled)

    def id_rules(self) -> IdRules:
        """Return the admission rules and TTLs that a worker applies. A stored model may apply them only to embeddings."""
        from trilith.worker.learning.id_rules import IdRules

        if not self.recipe.state_follows_ids:
            return IdRules.of_embeddings(self.shards)
        draws_negatives = bool(self.builder and self.builder.job.settings.drawn_negatives)
        return IdRules.of_all_state(
            self.shards, self.examples.features, draws_negatives=draws_negatives
        )

    def predictor(
        self, replica: Replica, clock: Clock, weights: WeightSource | None = None
    ) -> Predictor:
        """Return a predictor that reads from `weights` if given, and otherwise from the replica."""
        from trilith.serving.predict.predictor import Predictor

        features = self.examples.features
        return Predictor(features, self.make_model, replica, clock, name=self.name, weights=weights)


def source_columns(examples: ExampleSpec, train: TrainingSettings) -> tuple[str, ...]:
    """Return the distinct source columns that a job reads."""
    # With explode, the example spec already includes the columns that the metrics need.
    of_metrics = train.metrics.columns if examples.explode is None else ()
    of_events = () if train.unique is None else (train.unique.column,)
    of_labels = () if train.delay is None else train.delay.columns
    return tuple(dict.fromkeys([*examples.columns, *of_metrics, *of_events, *of_labels]))


def redistribute_shards(specs: Sequence[ShardSpec], shards: int) -> tuple[ShardSpec, ...]:
    """Return a model's shard specs, redistributed over another number of shards. Raises SpecError."""
    dense = tuple({variable.name: variable for spec in specs for variable in spec.dense}.values())
    # A capacity applies to one shard. Divide the total among the new shards, rounding up.
    tables = tuple(
        table
        if table.capacity_rows is None
        else replace(table, capacity_rows=-(-table.capacity_rows * len(specs) // shards))
        for table in specs[0].tables
    )
    return specs_by_shard(replace(specs[0], tables=tables, dense=dense), shards)
