"""The decisions that depend on a job's task. The defaults are those of supervised learning."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, cast

from trilith.base.hooks import Hook
from trilith.job.model_recipe import NO_FLOOR, Decision
from trilith.job.tasks.labels import model_heads, resolve_label
from trilith.job.tasks.retrieval import Retrieval
from trilith.model.loss import LOSSES
from trilith.ps.optimizers import Sgd

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ingest.joiner.spec import LabelSpec as JoinedLabel
    from trilith.job.model_recipe import Slates
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.labeling.event_weights import EventWeights
    from trilith.model.labeling.heads import Head, HeadLabels
    from trilith.model.labeling.labels import LabelSpec
    from trilith.model.model import Model
    from trilith.model.models.options import ModelOptions
    from trilith.model.selection import SelectionRules
    from trilith.model.stages.stage import PipelineSpec
    from trilith.ps.optimizers import Optimizer
    from trilith.worker.learning.grain import Grain
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.stream.batching import BatchSizeGrowth

Keys = dict[str, Any]
# The `event_time` section for a trilith.Model that needs times but has no time column. Each record counts as a second.
IN_ORDER = {"records_per_s": 1}


@dataclass(frozen=True, slots=True)
class Presets:
    """The defaults that a task overrides. A field that is None is decided by the general rules in job.recipe.

    slates, stacking, floor, initial_bias: The decisions of the same names in ModelRecipe.
    decay: The decay of default AdaGrad optimizers.
    growth: How `batch_size` grows during training, unless the job sets a size.
    grain: Whether the model updates per example or per batch.
    slate_column: The column that groups records into slates, if the job names none.
    fast_layers: Whether a new DeepFM may default to narrow layers and Adam.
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
        """Return the presets of a model whose weights are counts. With SGD at rate 1, shards apply pushes unscaled."""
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
    """The supervised task, which predicts the labels of given examples. Other tasks subclass it and override what differs.

    calls: The prediction RPCs that the model always supports. Other settings can add more.
    default_kind: The model kind that trilith.Model uses if none is given.
    takes_context: Whether trilith.Model accepts the argument `context`, which lists the features of a request.
    shuffles_updates: Whether trilith.Model shuffles by default when it continues training on more data.
    blas_threads: 1 if the Python API should limit matrix products to one thread, or None for no limit.
    has_model: Whether the job runs a model. If not, the user's own loop trains the tables over the network.
    has_stages: Whether stages such as calibration run before and after the core model.
    plans_pushes: Whether the steps of a batch compute its whole push, so that no learner computes gradients.
    compensates: Whether a push may be corrected for weights that changed since its pull. Only gradients allow this.
    may_stop_early: Whether training may skip its remaining passes if the loss on held-out records rises.
    is_feed: Whether the job is a feed, which trains on its own impressions as well as on users' events.
    """

    _job: LoadedJob | None = field(default=None, repr=False)

    calls: ClassVar[tuple[str, ...]] = ("Predict",)
    default_kind: ClassVar[str] = "fm"
    takes_context: ClassVar[bool] = False
    shuffles_updates: ClassVar[bool] = True
    blas_threads: ClassVar[int | None] = None
    has_model: ClassVar[bool] = True
    has_stages: ClassVar[bool] = True
    plans_pushes: ClassVar[bool] = False
    compensates: ClassVar[bool] = True
    may_stop_early: ClassVar[bool] = True
    is_feed: ClassVar[bool] = False

    # The job's keys.

    @classmethod
    def complete_keys(cls, keys: Keys, context: list[Keys]) -> Keys:
        """Add defaults for the job keys that a trilith.Model may omit.

        context: The argument `context` as entries for `features`. It is empty unless the task has `takes_context`.
        """
        serve = keys.get("serve") or {}
        recommend = serve.get("recommend") or {}
        if recommend.get("selection") is not None:
            keys.setdefault("event_time", dict(IN_ORDER))

        explode = keys.get("explode") or {}
        negatives = keys.get("negatives") or {}
        explode_makes_label = not {"positive_in", "positive_at", "label_after"}.isdisjoint(explode)
        has_other_label = explode_makes_label or negatives.get("draw") or keys.get("labels")
        if "label" in keys or not has_other_label:
            keys["label"] = {"column": "label", **keys.get("label", {})}
        return keys

    @property
    def job(self) -> LoadedJob:
        """The job file. A task that was created in code has none, and supports only the methods that do not read it."""
        assert self._job is not None  # noqa: S101
        return self._job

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
        """Return the object that extracts the training targets from records. Raises JobFileError."""
        return resolve_label(self.job)

    def heads(self) -> tuple[Head, ...]:
        """Return one head per label of a multi-label model, or () for a single label. Raises JobFileError."""
        return model_heads(self.job)

    def counted_labels(self) -> tuple[str, ...]:
        """Return the names of the labels that statistics count."""
        return tuple(head.name for head in self.heads()) or self.target().columns[:1]

    def joined_label(self, label: JoinedLabel) -> JoinedLabel:
        """Return the joiner's settings for a label, adjusted for this task. `label` has the settings from join.labels."""
        # For a conditional amount, such as revenue given a click, the joiner writes 0 if no purchase arrives. If it
        # wrote null, the model would learn the revenue only from clicks that led to a purchase.
        is_amount = any(
            section.column == label.name and section.given and LOSSES[section.loss].of_numbers
            for section in self.job.settings.labels or ()
        )
        return replace(label, defaults_to_zero=is_amount and label.keep != "occurred")

    @property
    def user(self) -> str | None:
        """The name of the feature that identifies the user, if the task has one."""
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
        """The rules for which items a user may be shown (serve.recommend.selection). Their `user` key may be unset."""
        section = self.job.settings.serve.recommend
        return None if section is None else section.selection

    @property
    def events(self) -> EventWeights | None:
        """For a recommender or feed, the object that reads each event's weight from its record. Otherwise None."""
        return None

    @property
    def outside_events(self) -> EventWeights | None:
        """`events` for a feed, or else None. It reads events outside impressions, such as a purchase after a search."""
        return self.events if self.is_feed else None

    @property
    def unlisted_events(self) -> EventWeights | None:
        """`events` if model.catalog_only is set, or else None. It is used to skip historical records without a user."""
        return None

    def logged_item_column(self) -> str | None:
        """Return the default of serve.impressions.item."""
        return None

    def unlogged_features(self) -> tuple[str, ...]:
        """Return the names of the features that servers do not log with an impression."""
        return ()

    def omissible_columns(self) -> set[str]:
        """Return the label and weight columns that a stream may omit."""
        return set()

    # The model.

    @property
    def presets(self) -> Presets:
        return Presets()

    def keeps_optimizer(self, stored: str) -> bool:
        """Return whether a checkpoint's optimizer, named `stored`, stays in use if the job file sets none."""
        return True

    def model_options(self) -> ModelOptions:
        """Return the options of the `model` section, completed with settings from the job's other sections."""
        return self.job.settings.model

    def model_factory(
        self, general: Callable[[], Model], spec: PipelineSpec
    ) -> Callable[[], Model]:
        """Return the function that creates the job's model, given the default function and stages."""
        return general

    def retrieval(self, features: FeatureSpec) -> Retrieval:
        """Return the parts that recommending adds to the job."""
        if features.recommended is None:
            return Retrieval(features)
        return cast("Retrieval", Hook.RETRIEVAL.load()(features))

    # Training.

    @property
    def needs_user_order(self) -> bool:
        """Whether the model must see each user's events in order, as any job that recommends does."""
        return self.item is not None

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        """Return the task's version of the default metrics settings. `is_timed` means that events have timestamps."""
        return spec

    def base_rate_warning(self, general: Underperformance) -> Underperformance | None:
        """Adapt `general`, the default warning that a model is worse than the base-rate baseline, to this task."""
        return general
