"""The model recipe: the decisions that turn a job file into a model, which every checkpoint stores (docs/design/models.md#recipe)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from msgspec import Struct, structs, to_builtins

from trilith.migrations.recipes import VERSION
from trilith.model.features.slates import InferredSlates
from trilith.ps.store.removals.inherited import InheritedRanges
from trilith.worker.stream.known_records import TrainedRecords

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.data_sample import DataSample
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.features import Features
    from trilith.worker.learning.grain import Grain
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.batching import BatchSizeGrowth


class Decision[T](Struct, frozen=True):
    """A value that was chosen for a job, with an explanation for the user.

    reason: Why the value was chosen. A decision without a reason is not printed.
    key: The job key with which the user can change the value.
    """

    value: T
    reason: str = ""
    key: str = ""


class Slates(Struct, frozen=True):
    """How examples form slates.

    column: The column that groups records, or None if each record yields a whole slate.
    keys: The columns that identify an example's slate; see FeatureSpec.slate_columns.
    """

    column: str | None
    keys: tuple[str, ...]

    def __str__(self) -> str:
        return "one per record" if self.column is None else f"by {self.column}"


NO_SLATES = Decision[Slates | None](None, "the model was defined without them", "slates")
NO_FLOOR = Decision(False, "it needs gradient steps on the logistic loss")


class SlateRoles(Struct, frozen=True):
    """The roles of ID features: `items` vary within a slate, `shared` are constant in it, and `who` is the user."""

    items: tuple[str, ...]
    shared: tuple[str, ...] = ()
    who: str | None = None


class StatisticsSet(Struct, frozen=True):
    """A summary of a model's statistics, which are the counts and rates per ID that the model gets as inputs.

    count: The number of statistics.
    roles: The ID features for which statistics are kept.
    is_reduced: Whether each feature gets only a subset of the usual statistics.
    """

    count: int
    roles: SlateRoles
    is_reduced: bool = False

    def __str__(self) -> str:
        return str(self.count)


class Rules(Struct, frozen=True):
    """The rules that choose a model's defaults. Only a migrated recipe has other values, and passes them on.

    keeps_adapting: The default of `train.keep_adapting`.
    updates_shards_per_example: Whether per-example updates are the default on several shards too.
    samples_empty_loop: Whether a closed loop without historical data infers decisions from its first records.
    confirms_slates: Whether the first records must show that the configured slates hold several items.
    inherits_slates: Whether a new model takes the slates with which its base model counted statistics.
    counts_shared_features: Whether the features that a slate's examples share get statistics if no slate compares items.
    full_statistics_need_stacking: Whether even a regression, or a model on a base model, needs stacking for the full set.
    most_full_statistics: The size above which the reduced set of statistics replaces the full set, or None.
    limits_stacking: Whether the stacked regression has a limit on its linear terms. See Stacking.is_legacy.
    """

    keeps_adapting: bool = True
    updates_shards_per_example: bool = True
    samples_empty_loop: bool = False
    confirms_slates: bool = True
    inherits_slates: bool = True
    counts_shared_features: bool = True
    full_statistics_need_stacking: bool = False
    most_full_statistics: int | None = None
    limits_stacking: bool = True


class ModelRecipe(Struct, frozen=True):
    """The decisions about a model. A field's default applies to stored recipes that lack the field.

    version: The version of the format, by which a release rejects the recipes of newer ones.
    stacking: Whether a regression on the statistics corrects the model's output.
    initial_bias: The log-odds at which predictions start, or None to follow the mean label.
    lacks_base_rate: Whether the bias starts at 0 because the store does not track the base rate. Such a model has other
        default optimizers.
    pairs: The number of pairs of features whose labels are counted, or None without pair counts.
    floor: Whether predictions are shrunk toward the base rate while the model does worse than that baseline.
    labels: The encoding of each binary label column, such as 0/1 or 1/2, as inferred from the first records.
    inferred_slates: The rule that groups neighboring records into slates, if the data has no slate ID.
    ignores_order: Whether a recommender shuffles its records, because they are sorted by item and have no times.
    has_grouped_ties: Whether many records share a time, or a recommender's have none, and are grouped by a column.
    is_grouped: Whether times recur, and the whole log is grouped by a column, so that its last records may not be new.
    item: The feature that identifies a request's candidates. It is stored for loaded models, whose definition lacks
        serve.impressions.item.
    generations: The features that were added to a trained bandit (model.bandit.generations).
    removed_inputs: The request columns that earlier versions of the model read, and that servers still accept.
    trained_keep: The share of negatives that the model's odds assume, which its first `negatives.keep` has fixed.
    trained_before: The records of the models that this one was warm-started from, which its metrics leave out.
    inherited_ranges: The offsets and event times of those records. A rollback may skip some of them later.

    The flags below turn on newer behavior. Models from earlier releases lack them, and so train as before.

    shuffles: Whether sorted files may be shuffled by default.
    rates_vectors: Whether a feed also counts clicks by the hash buckets of its items' vector attributes.
    compresses_numbers: Whether a feed puts numeric attributes on a log scale.
    keeps_habits: Whether a recommender was created with `repeats`, and so keeps each user's frequent items. It sets the
        width of the histories, so it stays if `repeats` changes.
    fast_layers: Whether a DeepFM defaults to narrow layers, Adam and earlier batch growth (docs/design/parallel-training.md#layers).
    settling_layers: Whether those narrow layers use AdaGrad instead of Adam, because the labels are delayed.
    checks_towers: Whether a module's invalid query_vectors() or item_vectors() is an error instead of a warning.
    rounds_fractions: Whether the 32-bit and 64-bit forms of a fraction are one value (FractionRules).
    replaces_zeros: Whether a module that cannot handle zeros gets a small vector instead (docs/design/pytorch.md#zeros).
    evicts: Whether `on_full` defaults to `evict`.
    state_follows_ids: Whether pair counts and other per-ID state follow the admission rule and the TTL of their IDs.
    """

    version: int = VERSION
    slates: Decision[Slates | None] = Decision(None)
    statistics: Decision[StatisticsSet | None] = Decision(None)
    stacking: Decision[bool] = Decision(False)
    initial_bias: Decision[float | None] = Decision(None)
    pairs: Decision[int | None] = Decision(None)
    floor: Decision[bool] = Decision(False)
    labels: Decision[dict[str, str] | None] = Decision(None)
    inferred_slates: Decision[InferredSlates | None] = Decision(None)
    ignores_order: Decision[bool] = Decision(False)
    rules: Rules = Rules()
    lacks_base_rate: bool = False
    has_grouped_ties: bool = False
    is_grouped: bool = False
    shuffles: bool = False
    rates_vectors: bool = False
    fast_layers: bool = False
    settling_layers: bool = False
    compresses_numbers: bool = False
    item: str | None = None
    checks_towers: bool = False
    rounds_fractions: bool = False
    evicts: bool = False
    state_follows_ids: bool = False
    keeps_habits: bool = False
    replaces_zeros: bool = False
    generations: dict[str, int] | None = None
    removed_inputs: tuple[str, ...] = ()
    trained_keep: float | None = None
    trained_before: TrainedRecords | None = None
    inherited_ranges: InheritedRanges | None = None


@dataclass(frozen=True, slots=True)
class TrainingMode:
    """A run's grain, batch size and precision. Unlike the recipe, they depend on the deployment and are not stored."""

    updates: Decision[str]
    batch_size: Decision[int]
    grain: Grain
    growth: BatchSizeGrowth | None
    precision: Decision[str]
    counts_transitions: bool

    def apply_to(self, train: TrainingSettings) -> TrainingSettings:
        return replace(
            train,
            grain=self.grain,
            batch_size=self.batch_size.value,
            growth=self.growth,
            counts_transitions=self.counts_transitions,
        )


@dataclass(frozen=True, slots=True)
class RecipeInputs:
    """The inputs from which a model's recipe is decided.

    stored: The recipe of the checkpoint that the job resumes or starts from, if any.
    base: The recipe of the base model, if any.
    """

    job: LoadedJob
    data: DataSample | None
    stored: ModelRecipe | None
    base: ModelRecipe | None
    is_loaded: bool  # True if the model is only loaded for use, as by `trilith score`
    is_new: bool  # False if the job resumes or loads its own model
    stored_features: Features | None = None  # those of the checkpoint that has the recipe `stored`

    @property
    def rules(self) -> Rules:
        """The rules that choose defaults.

        A new model on top of a base model uses the base model's rules, because the two share their statistics.
        """
        return (self.stored or self.base or ModelRecipe()).rules

    @property
    def sample(self) -> DataSample | None:
        """The data from which decisions may be inferred.

        It is None for a closed loop without historical data, because such a job starts before any records exist.
        """
        starts_empty = self.job.settings.join and not self.job.settings.stages
        return None if starts_empty and not self.rules.samples_empty_loop else self.data


def explained_decisions(recipe: ModelRecipe, mode: TrainingMode | None) -> dict[str, Any]:
    """Return the decisions to show to the user, by name, as JSON-compatible values. Those without a reason are omitted."""
    shown = ("updates", "batch_size", "precision") if mode else ()
    of_mode = {name: getattr(mode, name) for name in shown}
    return {
        name: {**to_builtins(decision), "summary": _format_value(decision.value)}
        for name, decision in (structs.asdict(recipe) | of_mode).items()
        if isinstance(decision, Decision) and decision.reason
    }


def format_recipe(facts: Mapping[str, Any]) -> str:
    """Format the result of explained_decisions() as indented lines."""
    width = max((len(fact["summary"]) for fact in facts.values()), default=0)
    name_width = max([12, *map(len, facts)])
    return "\n".join(
        f"  {name.replace('_', ' '):<{name_width}} {fact['summary']:<{width}}  {fact['reason']}"
        + (f" ({fact['key']})" if fact["key"] else "")
        for name, fact in facts.items()
    )


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, dict):
        return ", ".join(f"{name} {item}" for name, item in value.items())
    return "none" if value is None else str(value)
