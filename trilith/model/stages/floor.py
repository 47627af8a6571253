"""The floor, which shrinks logits toward the running base rate while a model is losing to it (docs/design/optimizers.md#floor)."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShapeError
from trilith.model.loss import LOGISTIC, sigmoid
from trilith.model.model import DenseShape
from trilith.model.stages.stage import OutputStage
from trilith.ps.gradients import check_push
from trilith.ps.optimizers import SampleMerger
from trilith.ps.optimizers.kernels import floor

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value

FLOOR = "floor"
# A sample has a prediction, a label, a weight, and whether its batch was predicted at once.
_SAMPLE_ROWS = 4
# A change has the pulled state, the trained state and the retentions, in place of samples.
_CHANGE_SHAPE = (3, 5)


@dataclass(frozen=True, slots=True)
class FloorMerger(SampleMerger):
    """A pseudo-optimizer that takes the samples of floor_training_samples(), or the change from train_floor_copy()."""

    name = FLOOR

    def sample_row_count(self, shape: tuple[int, ...]) -> int:  # noqa: ARG002
        return _SAMPLE_ROWS

    def check(self, name: str, shape: tuple[int, ...], samples: F32) -> None:
        if samples.shape == _CHANGE_SHAPE and samples.dtype == np.float32:
            return
        super().check(name, shape, samples)

        # Such samples could make the state NaN. NaN itself passes, because ps.gradients reports it.
        labels = samples[floor.LABEL]
        is_binary = (labels == 0) | (labels == 1) | np.isnan(labels)
        if not is_binary.all() or (samples[floor.WEIGHT] < 0).any():
            raise ShapeError(
                f"the examples for dense variable {name!r} need labels of 0 or 1, and no negative weights"
            )

    def merge(self, weights: F32, _: F32, samples: F32, /) -> None:
        if samples.shape == _CHANGE_SHAPE:
            floor.merge_floor(weights, samples)
        else:
            floor.train_floor(weights, samples.copy())

    def warm_up_updates(self, shape: tuple[int, ...]) -> list[F32]:
        return [*super().warm_up_updates(shape), np.ones(_CHANGE_SHAPE, np.float32)]


def train_floor_copy(pulled: F32, samples: F32) -> F32:
    """Train a copy of the floor's variable, and return the change to push. This shrinks the predictions in `samples`.

    Raises NonFiniteGradientError if a shard would have rejected the samples.
    """
    check_push({}, {FLOOR: samples})
    change = np.zeros(_CHANGE_SHAPE, np.float32)
    change[floor.PULLED] = change[floor.TRAINED] = pulled
    has_passed_bound = floor.train_floor(change[floor.TRAINED], samples)

    # A retention is the share of other workers' changes that would have survived these samples.
    count = pulled[floor.COUNT]
    retention = change[floor.RETENTION]
    retention[floor.COUNT] = 1
    retention[floor.RATE] = count / (count + samples[floor.WEIGHT].sum())
    retention[floor.ODDS] = not has_passed_bound
    return change


def floor_training_samples(predictions: F32, batch: Batch, *, joined: bool) -> F32:
    """Return a training batch as the samples of train_floor(). `joined` means that it is predicted at once."""
    samples = np.empty((_SAMPLE_ROWS, batch.size), np.float32)
    samples[floor.PREDICTION] = predictions
    samples[floor.LABEL] = batch.labels
    samples[floor.WEIGHT] = 1 if batch.weights is None else batch.weights
    samples[floor.JOINED] = joined
    if batch.repeats is not None and not batch.repeats.all():
        # Repeated examples get no weight among new ones. A batch of only repeats keeps its weights, so that later
        # passes may release the floor.
        samples[floor.WEIGHT, batch.repeats] = 0
    return samples


class FloorStage(OutputStage):
    """Scales the logits around that of the base rate. It is fitted without the correction for negative sampling."""

    name = FLOOR

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        # The entries are the count of labels, their mean, the likelihood ratio of the base rate to the model, the
        # slope, and the curvature of the slope's fit. A slope of 1 leaves the logits unchanged.
        initial = np.array([1, 0.5, 1, 1, 0], np.float32)  # the prior is one label of 0.5
        return {self.variable: DenseShape((5,), optimizer=FloorMerger(), initial=initial)}

    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        if given.dense[self.variable].item(floor.SLOPE) == 1:
            return logits
        # Only the logits of examples without labels include the correction for negative sampling.
        shift = 0 if given.has_labels else float(self._shift)
        slope, offset = self._slope_and_intercept(given.dense, shift)
        return logits * np.float32(slope) + np.float32(offset)

    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:  # noqa: ARG002
        return {self.variable: floor_training_samples(sigmoid(logits), batch, joined=True)}

    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        return logits.scaled(*self._slope_and_intercept(given.dense, float(self._shift)))

    def _slope_and_intercept(self, dense: Mapping[str, F32], shift: float) -> tuple[float, float]:
        """Return the coefficients of slope * logit + (1 - slope) * the base rate's logit."""
        rate = dense[self.variable].item(floor.RATE)
        slope = dense[self.variable].item(floor.SLOPE)
        return slope, (1 - slope) * (LOGISTIC.base_logit(rate) + shift)
