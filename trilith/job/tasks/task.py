"""The decisions that depend on a job's task. The defaults are those of supervised learning."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from trilith.job.model_recipe import NO_FLOOR, Decision
from trilith.job.schema.document import ErrorLocations
from trilith.job.tasks.labels import model_heads, resolve_label
from trilith.model.loss import LOSSES
from trilith.model.recommender.impressions import ImpressionReader
from trilith.ps.optimizers import Sgd

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.ingest.joiner.spec import LabelSpec as JoinedLabel
    from trilith.job.model_recipe import Slates
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.labeling.heads import Head, HeadLabels
    from trilith.model.labeling.labels import LabelSpec
    from trilith.model.model import Model
    from trilith.model.models.options import ModelOptions
    from trilith.model.recommender.events import EventWeights
    from trilith.model.selection import SelectionRules
    from trilith.model.stages.stage import PipelineSpec
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard.shard import Shard
    from trilith.ps.table.spec import TableSpec
    from trilith.worker.learning.grain import Grain
    from trilith.worker.learning.step_runner import MakeSteps
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.stream.batching import BatchSizeGrowth

Keys = dict[str, Any]
# The event time of a trilith.Model that has state, but no `time`.
IN_ORDER = {"records_per_s": 1}


@dataclass(frozen=True, slots=True)
class Presets:
    """The settings that a task chooses. None leaves one to the general rules in job.recipe.

    grain: How often the model updates, if the task decides it.
    growth: How `batch_size` grows, unless the job sets a size.
    decay: The decay of default AdaGrad optimizers.
    fast_layers: Whether a new model may get the recipe's `fast_layers`.
    """

    slates: Decision[Slates | None] | None = None
    stacking: Decision[bool] | None = None
    floor: Decision[bool] | None = None
    initial_bias: Decision[float | None] | None = None
    row_optimizer: Optimizer | None = None
    dense_optimizer: Optimizer | None = None
    decay: float | None = None
    batch_size: int | None = None
    growth: BatchSizeGrowth | None = None
    grain: Grain | None = None
    slate_column: str | None = None
    fast_layers: bool = True

    @classmethod
    def for_counts(cls, kind: str) -> Presets:
        """Return the presets of a model without a pipeline, whose pushes the shards add unchanged."""
        return cls(
            stacking=Decision(False, f"a {kind} model does not support it", "model.kind"),
            floor=NO_FLOOR,
            initial_bias=Decision(None),
            row_optimizer=Sgd(learning_rate=1.0),
            dense_optimizer=Sgd(learning_rate=1.0),
            fast_layers=False,
        )


@dataclass(frozen=True)
class Task:
    """Predict the labels of given examples. Other tasks override what differs, and so inherit every new feature.

    calls: The prediction calls that the model answers, whatever its other settings.
    default_kind, shuffles_updates, blas_threads: The defaults of the Python API.
    plans_pushes: Whether the steps of a batch compute its whole push, so that no learner computes gradients.
    compensates: Whether shards may correct stale pushes, which is valid only for gradients.
    may_stop_early: Whether the loss on held-out records may end the extra passes.
    is_feed: Whether the job trains on impressions, and also on the events that arrive among them.
    """

    _job: LoadedJob | None = field(default=None, repr=False)

    calls: ClassVar[tuple[str, ...]] = ("Predict",)
    default_kind: ClassVar[str] = "fm"
    shuffles_updates: ClassVar[bool] = True
    blas_threads: ClassVar[int | None] = None
    plans_pushes: ClassVar[bool] = False
    compensates: ClassVar[bool] = True
    may_stop_early: ClassVar[bool] = True
    is_feed: ClassVar[bool] = False

    # The job's keys.

    @classmethod
    def take_arguments(cls, arguments: Keys) -> Keys:
        """Remove and return the arguments of trilith.Model that list features for complete_keys()."""
        return {}

    @classmethod
    def complete_keys(cls, keys: Keys, listed: Mapping[str, list[Keys]]) -> Keys:
        """Add the keys that a trilith.Model may omit. `listed` has the features of take_arguments()."""
        if ((keys.get("serve") or {}).get("recommend") or {}).get("selection") is not None:
            keys.setdefault("event_time", dict(IN_ORDER))
        explode, negatives = keys.get("explode") or {}, keys.get("negatives") or {}
        is_made = negatives.get("draw") or {"positive_in", "positive_at", "label_after"} & {
            *explode
        }
        if "label" in keys or not (is_made or keys.get("labels")):
            keys["label"] = {"column": "label", **keys.get("label", {})}
        return keys

    @property
    def job(self) -> LoadedJob:
        """The job file. A spec that was built in code has none, and calls only the training methods, which do not need
        it.
        """
        assert self._job is not None  # noqa: S101
        return self._job

    @property
    def errors(self) -> ErrorLocations:
        return ErrorLocations(self.job.document)

    def check(self) -> None:
        """Raise JobFileError for keys that do not suit the task, beyond what the compatibility table checks."""

    def warnings(self) -> list[str]:
        """Return warnings about ignored keys that the compatibility table cannot describe."""
        return []

    def implied_keys(self) -> Keys:
        """Return the keys that the job's source implies, and that a stored definition must state."""
        return {} if self.job.settings.labels else {"label": {"column": self.target().columns[0]}}

    # The records.

    def target(self) -> LabelSpec | HeadLabels:
        """Return the reader of what the model trains on. Raises JobFileError."""
        return resolve_label(self.job, self.errors)

    def heads(self) -> tuple[Head, ...]:
        """Return the labels of the model's loss and metrics, or () for a single label. Raises JobFileError."""
        return model_heads(self.job)

    def counted_labels(self) -> tuple[str, ...]:
        """Return the names of the labels that statistics count."""
        return tuple(head.name for head in self.heads()) or self.target().columns[:1]

    def joined_label(self, label: JoinedLabel) -> JoinedLabel:
        """Return how the joiner writes a label, given its section of the job."""
        # A conditional amount, such as revenue given a click, is 0 if no action arrives. If it were missing instead,
        # the model would train on purchases alone.
        is_amount = any(
            section.column == label.name and section.given and LOSSES[section.loss].of_numbers
            for section in self.job.settings.labels or ()
        )
        return replace(label, defaults_to_zero=is_amount and label.keep != "occurred")

    @property
    def user(self) -> str | None:
        """The feature by which the model keeps each user's events in order."""
        return None

    @property
    def item(self) -> str | None:
        """The feature whose IDs the job recommends."""
        section = self.job.settings.serve.recommend
        return None if section is None else section.item

    @property
    def candidate(self) -> str | None:
        """The feature that identifies the candidates of a request, if the job names it."""
        section = self.job.settings.serve.recommend
        return None if section is None else section.item

    @property
    def selection(self) -> SelectionRules | None:
        """The selection rules, whose user may still be unknown."""
        section = self.job.settings.serve.recommend
        return None if section is None else section.selection

    @property
    def events(self) -> EventWeights | None:
        """The reader of events without a label, if the model trains on them."""
        return None

    @property
    def outside_events(self) -> EventWeights | None:
        """The reader of events that arrive among the impressions, but belong to none."""
        return None

    @property
    def unlisted_events(self) -> EventWeights | None:
        """The reader of events that must not add their items to the catalog."""
        return None

    def impression_reader(self, model: Model) -> ImpressionReader | None:
        """Return the reader of Batch.impressions, if the job needs them."""
        return None if self.selection is None else ImpressionReader()

    def logged_item_column(self) -> str | None:
        """Return the default of serve.impressions.item."""
        return None

    def unlogged_features(self) -> tuple[str, ...]:
        """Return the features whose values logged impressions lack."""
        return ()

    def omissible_columns(self) -> set[str]:
        """Return the label and weight columns that a stream may omit."""
        return set()

    # The model.

    @property
    def presets(self) -> Presets:
        return Presets()

    def keeps_optimizer(self, stored: str) -> bool:
        """Return whether a stored table's optimizer becomes the default of the job that opens it."""
        return True

    def model_options(self) -> ModelOptions:
        """Return the model's options, with what they need from the job's other sections."""
        return self.job.settings.model

    def pipeline(self, spec: PipelineSpec) -> PipelineSpec | None:
        """Return the task's version of the default stages around the model's core, or None to use the core alone."""
        return spec

    def model_factory(
        self, general: Callable[[], Model], spec: PipelineSpec
    ) -> Callable[[], Model]:
        """Return the function that creates the job's model, given the default function and stages."""
        return general

    def state_tables(
        self, features: FeatureSpec, model: Model, ttl_s: Mapping[int, int | None]
    ) -> list[TableSpec]:
        """Return the task's own tables, given the TTL of each slot."""
        if features.selection is None:
            return []
        from trilith.model.recommender.exposure import Exposure

        exposure = Exposure.from_spec(features)
        return [] if exposure is None else exposure.table_specs(ttl_s)

    def count_items(self, shards: Sequence[Shard], count_listed: Callable[[], int]) -> int | None:
        """Return the number of recommendable items on local shards, or None if the retriever knows it."""
        return None

    # Training.

    @property
    def needs_user_order(self) -> bool:
        """Whether the model must see each user's events in order, as any job that recommends does."""
        return self.item is not None

    def batch_steps(self, features: FeatureSpec) -> MakeSteps:
        """Return the function that lists the steps that a worker runs on each batch before training."""
        from trilith.worker.learning.enrichment import supervised_steps

        if features.recommended is None:
            return supervised_steps
        from trilith.worker.retrieval_steps import retrieval_steps

        return partial(retrieval_steps, features)

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        """Return the task's version of the default metrics settings. `is_timed` means that events have timestamps."""
        return spec

    def base_rate_warning(self, general: Underperformance) -> Underperformance | None:
        """Return the warning for a model that is worse than the base-rate baseline, with advice that suits this task."""
        return general
