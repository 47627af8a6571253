"""Choose defaults for the settings that a job omits, based on its model, features and store.

benchmarks/defaults.py measures these defaults. An existing store keeps the defaults it was created with.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.job.recipe.examples import heads_of
from trilith.job.recipe.negatives import sampling_of
from trilith.model.features.statistic import Statistic
from trilith.model.heads import HeadsLoss
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.model.models import MODELS
from trilith.model.models.linear import LINEAR
from trilith.model.models.recommender import RecommenderModel
from trilith.model.normalised import normalised
from trilith.model.stacking import MOST_STATISTICS, STACKING, Stacking, stacked
from trilith.ps.initializers import Initializer
from trilith.ps.optimizers import BASE_RATE, OPTIMIZERS, AdaGrad, FtrlProximal, Kalman, Sgd

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.job.plan import TrainedModel
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureLayout
    from trilith.model.features.statistics import Statistics
    from trilith.model.loss import Loss
    from trilith.model.model import Model
    from trilith.model.models.options import ModelOptions
    from trilith.ps.optimizers import Optimizer
    from trilith.worker.batch_loop import Grain

# Model kinds that support per-example updates.
BY_EXAMPLE = tuple(name for name, model in MODELS.items() if model.by_example)
# Model kinds whose linear weights a stacked regression can take over.
_STACKED = (*BY_EXAMPLE, "dcn")
# Examples per push with per-example updates, and examples per mini-batch step otherwise.
_PUSH_EXAMPLES = 1_024
_STEP_EXAMPLES = 64
# The step size of multi-label models. Small steps partly make up for the lack of per-example updates.
_HEADS_EXAMPLES = 32
# The step size with statistics. They already describe new IDs, so larger steps lose little quality. Under a
# stacked regression, a model with per-example updates needs no smaller steps than one without layers.
_COUNTED_EXAMPLES = 512
# Larger batches of a recommender are faster, but train its ranker on fewer requests.
_RECOMMENDER_EVENTS = 256
# A bandit's prior variances take one step per batch.
_BANDIT_EXAMPLES = 256
# For multi-label models: the learning rate summed over all features, and its bounds per feature.
_RATE_OF_ALL, _LEAST_RATE, _LARGEST_RATE = 0.5, 0.01, 0.2


@dataclass(frozen=True, slots=True)
class Defaults:
    """The default values of settings that a job omits. `learned` is the already trained model, if any."""

    job: LoadedJob
    learned: TrainedModel | None = None

    @property
    def _model(self) -> ModelOptions:
        return self.job.settings.model.in_job(self.job.code_folder, self.job.settings.train.seed)

    @property
    def _shift(self) -> float:
        sampling = sampling_of(self.job)
        return 0.0 if sampling is None else sampling.shift

    @property
    def _updates_per_example(self) -> bool:
        """Whether the model supports per-example updates. Multi-label models need batches."""
        return self._model.by_example and self.job.settings.labels is None

    @property
    def initial_bias(self) -> float | None:
        """The model's initial bias as log-odds, or None to use the positive rate observed so far."""
        if self.job.settings.base is not None:
            # Start at the base model's prediction, which assumes that no negatives are dropped.
            return -self._shift
        if self._model.adds_evidence:
            return 0.0  # a moving offset would invalidate the evidence of earlier examples
        given = self.job.settings.train.initial_bias
        if given is None and self.learned is not None and self.loss.variable == BASE_RATE:
            return None if BASE_RATE in self.learned.description.dense else 0.0
        return given

    @property
    def loss(self) -> Loss:
        heads = heads_of(self.job)
        if heads:
            return HeadsLoss(heads)
        label = self.job.settings.label
        return LOGISTIC if label is None else LOSSES[label.loss]

    def stacks(self, statistics: int, *, has_slates: bool) -> bool:
        """Return whether a stacked regression learns the weights of this many statistics (ADR 0097)."""
        is_supported = self._model.kind in _STACKED and self.job.settings.base is None
        if not is_supported or self.loss.heads or self.loss.name != LOGISTIC.name:
            return False
        stored = None if self.learned is None else self.learned.description
        if stored is not None and STACKING in stored.dense:
            return True
        if stored is not None and any(one.kind == Statistic.kind for one in stored.features or ()):
            return False
        return not has_slates and statistics <= MOST_STATISTICS

    def model_maker(
        self, layout: FeatureLayout, statistics: Statistics | None = None
    ) -> Callable[[], Model]:
        """Return a picklable factory for the job's model. Predictive models get input normalization."""
        if not self._model.predicts:
            return partial(self._model.build, layout, self.loss.heads)
        if statistics and self.stacks(layout.counted, has_slates=statistics.depend_on_slate):
            stacking = Stacking(layout, statistics, self._model.has_layers, self._shift)
            return partial(stacked, self.model_maker(stacking.inner_layout), stacking)
        return partial(_normalised, self._model, layout, self.initial_bias, self.loss, self._shift)

    def row_optimizer(self, table: str, layout: FeatureLayout) -> Optimizer:
        """Return a table's optimizer from the job file, or the default."""
        section = self.job.settings.tables.get(table)
        found = None if section is None else section.optimizer
        found = found or self._of_store(table)
        if found is None and self.loss.heads:
            # All features of an example correct the same error at once, so they share the rate.
            rate = _RATE_OF_ALL / max(1, layout.things)
            return AdaGrad(learning_rate=min(max(rate, _LEAST_RATE), _LARGEST_RATE))
        found = found or self._by_model()
        if isinstance(found, Kalman):
            return replace(found, fields=max(1, layout.things))
        return found

    def dense_optimizer(self, variable: str, layout: FeatureLayout) -> Optimizer:
        """Return the optimizer of a dense variable: `linear` (bias and numeric weights) or a layer."""
        if self.job.settings.dense.optimizer is not None:
            return self.job.settings.dense.optimizer
        if not self._model.predicts:
            return Sgd(learning_rate=1.0)
        if self._began_before():
            return FtrlProximal(alpha=0.1) if self._model.is_linear else AdaGrad()
        if variable.rpartition(".")[2] != LINEAR:
            # Layer gradients are small batch means, so a larger accumulator would slow training.
            return AdaGrad(learning_rate=0.01, initial_accumulator=1e-8)
        is_standard = layout.standardised and layout.normalised == layout.numbers
        if is_standard and not self._model.has_layers:
            # The slopes of a regression must reach a norm of up to 2. Several shards take few, large batches.
            train = self.job.settings.train
            rate = 2 if train.shards > 1 and train.grain != "batch" else 0.5
            return AdaGrad(learning_rate=rate / (1 + layout.dense_width) ** 0.5)
        if self._updates_per_example:
            return AdaGrad(initial_accumulator=1.0)
        return AdaGrad()

    def initializer(self, leading_zeros: int) -> Initializer:
        if self._model.is_linear:
            return Initializer()
        return Initializer("normal", 0.01, leading_zeros)

    def grain(self, optimizers: Mapping[str, Optimizer]) -> Grain:
        """Return whether to update per example or per batch, given each table's optimizer."""
        given = self.job.settings.train.grain
        if given:
            return given
        if not self._updates_per_example or len(optimizers) != 1:
            return "batch"
        [optimizer] = optimizers.values()
        sampling = sampling_of(self.job)
        if (
            sampling is not None
            and sampling.correction == "weight"
            and isinstance(optimizer, Kalman)
        ):
            # The Kalman filter treats one example of weight 100 as less than 100 examples, and would
            # overpredict severalfold.
            return "batch"
        if isinstance(optimizer, Kalman):
            return "auto"
        return "auto" if self._model.is_linear and not self.loss.of_numbers else "batch"

    @property
    def batch_size(self) -> int:
        train = self.job.settings.train
        if train.batch_size:
            return train.batch_size
        if isinstance(self._model, RecommenderModel):
            return _RECOMMENDER_EVENTS
        if self._model.adds_evidence:
            return _BANDIT_EXAMPLES
        if self.loss.heads:
            return _HEADS_EXAMPLES
        if self._model.has_layers and self.job.settings.statistics is not None:
            settings = self.job.settings
            has_slates = bool(settings.explode or settings.join or train.metrics.impression_column)
            is_stacked = self.stacks(0, has_slates=has_slates) and self._updates_per_example
            return _PUSH_EXAMPLES if is_stacked else _COUNTED_EXAMPLES
        in_steps = self._model.has_layers or (train.grain == "batch" and self._model.by_example)
        return _STEP_EXAMPLES if in_steps else _PUSH_EXAMPLES

    def _by_model(self) -> Optimizer:
        if not self._model.predicts or self._model.adds_evidence:
            return Sgd(learning_rate=1.0)
        return Kalman() if self._updates_per_example else AdaGrad()

    def _began_before(self) -> bool:
        """Return whether the stored model is from an older release, which had different default optimizers."""
        settings = self.job.settings
        if self.learned is None or settings.base or settings.train.initial_bias is not None:
            return False
        return self.loss.variable not in self.learned.description.dense

    def _of_store(self, table: str) -> Optimizer | None:
        """Return the optimizer that a saved table was trained with, if it is not the current default."""
        if self.learned is None or table not in self.learned.description.tables:
            return None
        name = self.learned.description.tables[table].optimizer
        if name == self._by_model().name or name not in OPTIMIZERS:
            return None
        return FtrlProximal(alpha=0.1) if name == FtrlProximal.name else OPTIMIZERS[name]()


def _normalised(
    model: ModelOptions,
    layout: FeatureLayout,
    initial_bias: float | None,
    loss: Loss,
    shift: float,
) -> Model:
    return normalised(model.build(layout, loss.heads), layout, initial_bias, loss, shift)
