"""Choose defaults for the settings that a job omits, based on its model, features and store.

benchmarks/defaults.py measures these defaults. An existing store keeps those that its stored weights depend on.

In this module, `stored` is the recipe of an existing model, or None for a new model. Presets are the defaults that a
task (such as a bandit) imposes, and a preset of None leaves the choice to this module. A Decision holds a value, the
reason that the user is shown, and the job key that changes the value.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.job.model_recipe import NO_FLOOR, Decision, ModelRecipe
from trilith.job.recipe.negatives import resolve_negative_sampling
from trilith.job.schema.compatibility import has_traits
from trilith.job.tasks import task_of
from trilith.model.bandit.settings import BanditSettings
from trilith.model.features.statistic import VIEW
from trilith.model.features.statistics import Statistics, StatisticsSection
from trilith.model.labeling.heads import HeadsLoss
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.model.models import MODELS
from trilith.model.models.dcn import DcnModel
from trilith.model.models.deepfm import DeepFmModel
from trilith.model.models.linear import LINEAR
from trilith.model.models.pytorch.options import PyTorchModel
from trilith.model.models.recommender import RecommenderModel
from trilith.model.pipeline import Pipeline
from trilith.model.stages.floor import FLOOR
from trilith.model.stages.stacking import STACKING, Stacking
from trilith.model.stages.stage import PipelineSpec
from trilith.ps.messages import STEP_SCALES
from trilith.ps.optimizers import (
    BASE_RATE,
    OPTIMIZERS,
    AdaGrad,
    Adam,
    FtrlProximal,
    Kalman,
    SplitAdaGrad,
)
from trilith.ps.optimizers.initializers import Initializer

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.job.model_spec import TrainedModel
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.tasks.task import Presets
    from trilith.model.features import FeatureLayout
    from trilith.model.loss import Loss
    from trilith.model.model import Model
    from trilith.model.models.options import ModelOptions
    from trilith.ps.optimizers import Optimizer

# Model kinds that support per-example updates.
BY_EXAMPLE = tuple(name for name, model in MODELS.items() if model.by_example)
# The forms of AdaGrad that can be a default. The rules for the default rate and decay apply to both.
_DEFAULT_ADAGRADS = (AdaGrad, SplitAdaGrad)
# For multi-label models: the learning rate summed over all features, and its bounds per feature.
_RATE_OF_ALL = 0.5
_LEAST_RATE = 0.01
_LARGEST_RATE = 0.2
# For losses that predict exp(logit): the limit of the learning rate summed over all numeric features. Each of them moves
# the logit by about its rate times the error, and a step of more than twice the error makes the error grow.
_RATE_OF_ALL_NUMBERS = 2.0
# AdaGrad's steps stop shrinking after about 10,000 updates.
_DECAY = 1e-4
# See ModelRecipe.fast_layers. With Adam's usual momentum, the layers lag behind a positive rate that changes hourly.
_FAST_WIDTHS = (64, 64)
_FAST_OPTIMIZER = Adam(learning_rate=0.004, beta1=0.5, beta2=0.99)
# See ModelRecipe.settling_layers. Narrow layers need twice the rate of wide ones to learn as quickly.
# The steps settle at rate * sqrt(decay) = 0.001, which is Adam's usual rate, so the layers still follow a drift.
_SETTLING_OPTIMIZER = AdaGrad(learning_rate=0.02, initial_accumulator=1e-8, decay=0.0025)
# The prefix of the variables of DeepFM's layers.
_LAYERS = "mlp."
# The smallest default batch.
_FULL_BATCH = 32
# Stored recipes are compared with this decision, so its reason must keep its wording.
RAW_LOGITS = Decision[float | None](0.0, "the module's logits stay unchanged", "model.raw_logits")


@dataclass(frozen=True, slots=True)
class ModelFactory:
    """Creates a job's model: its core, inside a pipeline of stages if the model predicts labels."""

    options: ModelOptions
    layout: FeatureLayout
    heads: Sequence[str]
    pipeline: PipelineSpec | None = None

    def __call__(self) -> Model:
        make_core = partial(self.options.build, heads=self.heads)
        if self.pipeline is None:
            return make_core(self.layout)
        return Pipeline(make_core, self.pipeline)


@dataclass(frozen=True, slots=True)
class Defaults:
    """The default values of settings that a job omits. `learned` is the already trained model, if any."""

    job: LoadedJob
    learned: TrainedModel | None = None
    recipe: ModelRecipe = field(default_factory=ModelRecipe)

    @property
    def _presets(self) -> Presets:
        return task_of(self.job).presets

    @property
    def _model_options(self) -> ModelOptions:
        return self.job.settings.model

    @property
    def _sampling_logit_shift(self) -> float:
        sampling = resolve_negative_sampling(self.job, self.recipe)
        return 0.0 if sampling is None else sampling.logit_shift

    @property
    def _keeps_adapting(self) -> bool:
        """Whether step sizes have a lower bound."""
        configured = self.job.settings.train.keep_adapting
        by_default = self.recipe.rules.keeps_adapting and not self.recipe.lacks_base_rate
        return by_default if configured is None else configured

    def _with_decay(self, default: Optimizer) -> Optimizer:
        """Give a default AdaGrad a decay, which bounds its steps from below, if the model should keep adapting."""
        if isinstance(default, _DEFAULT_ADAGRADS) and not default.decay and self._keeps_adapting:
            decay = self._presets.decay
            return replace(default, decay=_DECAY if decay is None else decay)
        return default

    @property
    def supports_per_example(self) -> bool:
        """Whether the model supports per-example updates. Multi-label models need batches."""
        return self._model_options.by_example and not self.loss.heads

    def initial_bias(self, stored: ModelRecipe | None) -> Decision[float | None]:
        """Return the initial bias as log-odds, or None to use the positive rate observed so far."""
        if self.lacks_base_rate(stored):
            return Decision(0.0, "the store does not track the base rate")
        return self._prescribed_bias(stored) or Decision(None)

    def lacks_base_rate(self, stored: ModelRecipe | None) -> bool:
        """Return the recipe's `lacks_base_rate`. Its sign is a stored bias that is fixed, although nothing prescribes it."""
        if stored is None or self._prescribed_bias(stored) is not None:
            return False
        was_fixed = stored.initial_bias.value is not None and stored.initial_bias != RAW_LOGITS
        return was_fixed and self.loss.variable == BASE_RATE

    def _prescribed_bias(self, stored: ModelRecipe | None) -> Decision[float | None] | None:
        """Return the initial bias that the job's keys, module or task prescribe, if any."""
        if self.job.settings.base is not None:
            # Start at the base model's prediction, which assumes that no negatives are dropped.
            return Decision(-self._sampling_logit_shift)
        if (configured := self.job.settings.train.initial_bias) is not None:
            return Decision(configured, "the job sets it", "train.initial_bias")

        # `was_raw` is None for a new model, and otherwise tells whether the stored model has raw logits.
        was_raw = None if stored is None else stored.initial_bias == RAW_LOGITS
        if self._model_options.has_raw_logits(self.job.code_folder, stored=was_raw):
            return RAW_LOGITS
        return self._presets.initial_bias

    def shrinks_to_base_rate(self, stored: ModelRecipe | None) -> Decision[bool]:
        """Return whether predictions shrink toward the base rate while the model loses to it (docs/design/optimizers.md#floor)."""
        settings = self.job.settings
        key = "train.floor"
        if self._presets.floor is not None:
            return self._presets.floor
        if not self.loss.logistic_labels:
            return NO_FLOOR
        if settings.train.floor is not None:
            return Decision(settings.train.floor, "the job sets it", key)
        if self.initial_bias(stored) == RAW_LOGITS:
            return Decision(False, RAW_LOGITS.reason, RAW_LOGITS.key)
        if stored is not None:
            return Decision(stored.floor.value, stored.floor.reason or "the store has none", key)

        optimizers = [
            settings.dense.optimizer,
            *(table.optimizer for table in settings.tables.values()),
        ]
        if any(optimizer and not isinstance(optimizer, Kalman) for optimizer in optimizers):
            return Decision(False, "the job sets an optimizer", key)
        return Decision(True, "predictions shrink while they lose to the base rate", key)

    def has_fast_layers(self, stored: ModelRecipe | None) -> bool:
        """Return the recipe's `fast_layers`. It does not depend on the model's kind, which a warm start may change."""
        if stored is not None:
            return stored.fast_layers
        # Adam's steps do not shrink, which would limit the precision of a regression.
        must_shrink = self.loss != LOGISTIC or not self._keeps_adapting
        return self._presets.fast_layers and not must_shrink

    def has_settling_layers(self, stored: ModelRecipe | None) -> bool:
        """Return the recipe's `settling_layers`. Late labels keep batches small, so the steps must shrink instead."""
        if stored is not None:
            return stored.settling_layers
        return has_traits(self.job.document, "label delay, join")

    def keeps_habits(self, stored: ModelRecipe | None) -> bool:
        """Return the recipe's `keeps_habits`."""
        if stored is not None:
            return stored.keeps_habits
        options = task_of(self.job).model_options()
        return isinstance(options, RecommenderModel) and options.repeats

    def with_layer_widths(self, options: ModelOptions) -> ModelOptions:
        """Return a model's options with the default widths of its recipe."""
        if self.recipe.fast_layers and isinstance(options, DeepFmModel):
            return replace(options, hidden=options.hidden or _FAST_WIDTHS)
        return options

    @property
    def loss(self) -> Loss:
        heads = task_of(self.job).heads()
        if heads:
            return HeadsLoss(heads)
        label = self.job.settings.label
        return LOGISTIC if label is None else LOSSES[label.loss]

    @property
    def precision(self) -> Decision[str]:
        """The precision of matrix products in training. Any value but float32 depends on the CPU."""
        wanted = self.job.settings.train.precision
        key = "train.precision"
        if not isinstance(self.job.settings.model, DeepFmModel | DcnModel):
            return Decision("float32")
        if wanted == "auto" and self.loss.numeric_labels:
            return Decision("float32", "a regression may need more precision than bfloat16", key)
        return Decision(wanted, "the job sets it", key)

    def model_factory(
        self, layout: FeatureLayout, statistics: Statistics | None, stages: dict[str, object]
    ) -> Callable[[], Model]:
        """Return the factory for the job's model. `stages` has each stage's settings, or None."""
        tables = self.job.settings.tables
        dims = tuple((name, table.dim) for name, table in tables.items() if table.dim)
        if dims:
            layout = replace(layout, table_dims=dims)

        stage_options = {name: stage for name, stage in stages.items() if stage is not None}
        stage_options |= self._implied_stages(layout, statistics)
        full_batch = min(self.job.settings.train.batch_size or _FULL_BATCH, _FULL_BATCH)
        bias = self.recipe.initial_bias.value
        precision = self.precision.value
        spec = PipelineSpec(
            layout,
            self.loss,
            initial_bias=bias,
            shift=self._sampling_logit_shift,
            options=stage_options,
            full_batch=full_batch,
            precision=precision,
        )
        if self.dense_optimizer(_LAYERS, layout) is _FAST_OPTIMIZER:
            # This optimizer is Adam, which then takes a shorter step for a batch below this size.
            spec = replace(spec, full_step=_FULL_BATCH)

        task = task_of(self.job)
        options = self.with_layer_widths(task.model_options()).with_job_settings(
            self.job.code_folder, self.job.settings.train.seed
        )
        if self.recipe.generations and isinstance(options, BanditSettings):
            options = replace(options, generations=self.recipe.generations)
        general = ModelFactory(options, layout, self.loss.heads, spec if task.has_stages else None)
        return task.model_factory(general, spec)

    def _implied_stages(
        self, layout: FeatureLayout, statistics: Statistics | None
    ) -> dict[str, object]:
        """Return the settings of the stages that follow from the recipe and the `dense` section."""
        stages: dict[str, object] = {}
        if self.recipe.stacking.value:
            required = frozenset[str]()
            if statistics and self._model_options.dependencies:
                required = self._module_inputs(statistics)
            is_legacy = not self.recipe.rules.limits_stacking
            has_layers = self._model_options.has_layers
            stages[STACKING] = Stacking(layout, statistics, has_layers, required, is_legacy)

        if self.recipe.floor.value:
            stages[FLOOR] = True

        dense = self.job.settings.dense
        if dense.clip_norm or dense.warm_up_steps:
            from trilith.model.step_scaler import StepScaler

            stages[STEP_SCALES] = StepScaler(dense.clip_norm, dense.warm_up_steps)
        return stages

    def _module_inputs(self, statistics: Statistics) -> frozenset[str]:
        """Return the statistics that a user's module gets without stacking, because its code may name them."""
        section = self.job.settings.statistics
        lists_features = isinstance(section, StatisticsSection) and section.of
        if statistics.has_slate_statistics or lists_features:
            return frozenset(statistic.name for statistic in statistics.inputs)

        # The module gets the means and the reduced set of statistics: the rates of the last two windows, and the
        # number of views in the last window.
        names = set()
        for statistic in statistics.inputs:
            is_long_rate = (
                statistic.measure == "rate" and statistic.window_s in statistics.windows_s[-2:]
            )
            is_view_count = statistic.measure == "count" and statistic.outcome == VIEW
            is_longest_count = is_view_count and statistic.window_s == statistics.windows_s[-1]
            if statistic.measure == "mean" or is_long_rate or is_longest_count:
                names.add(statistic.name)
        return frozenset(names)

    def row_optimizer(self, table: str, layout: FeatureLayout, linear_weights: int) -> Optimizer:
        """Return a table's optimizer from the job file, or the default. Its rows start with `linear_weights`."""
        section = self.job.settings.tables.get(table)
        optimizer = None if section is None else section.optimizer
        optimizer = optimizer or self._with_decay(self._default_row_optimizer(table, layout))
        if isinstance(optimizer, SplitAdaGrad):
            return replace(optimizer, linear_weights=linear_weights)
        if not isinstance(optimizer, Kalman):
            return optimizer

        def is_set(key: str) -> bool:
            return bool(self.job.document.value_at(("tables", table, "optimizer", key)))

        # The variance floor bounds the steps of embeddings from below, and forgetting those of linear weights. A value
        # that the job file sets always applies. A model that only by default does not keep adapting still forgets.
        if not self._keeps_adapting and not is_set("variance_floor"):
            optimizer = replace(optimizer, variance_floor=0.0)
        if self.job.settings.train.keep_adapting is False and not is_set("forgetting"):
            optimizer = replace(optimizer, forgetting=0.0)
        return replace(optimizer, fields=max(1, layout.feature_count))

    def _default_row_optimizer(self, table: str, layout: FeatureLayout) -> Optimizer:
        optimizer = self._stored_optimizer(table) or self._model_default_optimizer()
        if self.loss.heads and isinstance(optimizer, _DEFAULT_ADAGRADS):
            # All features of an example correct the same error at once, so they share the rate.
            rate = _RATE_OF_ALL / max(1, layout.feature_count)
            return optimizer.with_learning_rate(min(max(rate, _LEAST_RATE), _LARGEST_RATE))
        return optimizer

    def dense_optimizer(
        self, variable: str, layout: FeatureLayout, *, is_batched: bool = False
    ) -> Optimizer:
        """Return the optimizer of a dense variable: `linear` (bias and numeric weights) or a layer.

        is_batched: Whether the model updates per batch. It affects only `linear`.
        """
        if self.job.settings.dense.optimizer is not None:
            return self.job.settings.dense.optimizer
        default = self._default_dense_optimizer(variable, layout, is_batched=is_batched)
        # A lone bias needs no decay, because the base rate and the IDs' weights follow a change.
        is_bias = variable == LINEAR and not layout.dense_width
        return default if is_bias else self._with_decay(default)

    def _default_dense_optimizer(
        self, variable: str, layout: FeatureLayout, *, is_batched: bool
    ) -> Optimizer:
        if self._presets.dense_optimizer is not None:
            return self._presets.dense_optimizer
        if self.recipe.lacks_base_rate:
            return FtrlProximal(alpha=0.1) if self._model_options.is_linear else AdaGrad()

        is_fast = self.recipe.fast_layers and isinstance(self._model_options, DeepFmModel)
        if is_fast and variable.startswith(_LAYERS):
            return _SETTLING_OPTIMIZER if self.recipe.settling_layers else _FAST_OPTIMIZER
        is_layer = variable.rpartition(".")[2] != LINEAR
        if is_layer:
            # Layer gradients are small batch means, so a larger accumulator would slow training.
            return AdaGrad(learning_rate=0.01, initial_accumulator=1e-8)

        # The remaining variable holds the bias and the weights of the numeric inputs.
        has_standardized_inputs = bool(layout.standardised)
        are_all_inputs_scaled = layout.normalised == layout.numbers
        if has_standardized_inputs and are_all_inputs_scaled and not self._model_options.has_layers:
            # The slopes of a regression must reach a norm of up to 2.
            train = self.job.settings.train
            # Several shards that do not update per example train in few, large batches.
            may_batch = not (self.recipe.rules.updates_shards_per_example or train.grain)
            rate = 2 if may_batch and train.shards > 1 else 0.5
            # Count the bias and the numeric inputs other than pair counts. A step of rate / sqrt(n) in each of
            # n weights has the norm `rate`.
            weight_count = 1 + layout.dense_width - layout.paired
            return AdaGrad(learning_rate=rate / weight_count**0.5)

        if not self.supports_per_example:
            return AdaGrad()
        optimizer = AdaGrad(initial_accumulator=1.0)
        # Batches scale their gradients down (Loss.score_gradients), so they need the full rate.
        return optimizer if is_batched else self._with_shared_rate(optimizer, layout)

    def _with_shared_rate(self, optimizer: AdaGrad, layout: FeatureLayout) -> Optimizer:
        """Lower the rate of many numeric features, if a step that overshoots would be exponentiated."""
        if self.loss.link != "log":
            return optimizer

        # Vectors, pair counts and statistics have scales of their own, and do not count.
        numbers = len(layout.dense_slices) - len(layout.vectors) - layout.paired - layout.counted
        shared_rate = _RATE_OF_ALL_NUMBERS / max(1, numbers)
        return optimizer.with_learning_rate(min(optimizer.learning_rate, shared_rate))

    def initializer(self, leading_zeros: int) -> Initializer:
        if self._model_options.is_linear:
            return Initializer()
        return Initializer("normal", 0.01, leading_zeros)

    def _model_default_optimizer(self) -> Optimizer:
        if self._presets.row_optimizer is not None:
            return self._presets.row_optimizer
        if isinstance(self._model_options, PyTorchModel):
            # Modules have wide embeddings, whose size a sum of squares for each weight would nearly double.
            return SplitAdaGrad()
        return Kalman() if self.supports_per_example else AdaGrad()

    def _stored_optimizer(self, table: str) -> Optimizer | None:
        """Return the optimizer that a saved table was trained with, if it is not the current default."""
        if self.learned is None or table not in self.learned.description.tables:
            return None

        name = self.learned.description.tables[table].optimizer
        if name == self._model_default_optimizer().name or name not in OPTIMIZERS:
            return None
        if not task_of(self.job).keeps_optimizer(name):
            return None

        adds_label = self.loss.heads and not self.learned.description.has_several_labels
        if name == Kalman.name and adds_label:
            return None  # this optimizer supports only one label
        return FtrlProximal(alpha=0.1) if name == FtrlProximal.name else OPTIMIZERS[name]()
