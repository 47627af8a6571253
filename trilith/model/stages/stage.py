"""The three kinds of stages that a pipeline runs around a model's core (docs/design/models.md#pipeline)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.graph import concat_tensors
from trilith.model.loss import LOGISTIC, Loss

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import DenseShape


@dataclass(frozen=True)
class PipelineSpec:
    """The settings from which a pipeline's stages are built.

    initial_bias: Fixed log odds to add to the core's scores, or None for those of the observed mean label.
    shift: The logit correction for negative sampling. Only logits of examples without labels include it.
    full_batch: A regression's dense gradients shrink in proportion if a batch is smaller than this.
    options: The settings of each optional stage that is in use, by the stage's name.
    precision: The precision of the layers' products in training, as in `train.precision`.
    full_step: Adam takes a shorter step if a batch is smaller than this.
    """

    layout: FeatureLayout
    loss: Loss = LOGISTIC
    initial_bias: float | None = None
    shift: float = 0.0
    options: Mapping[str, Any] = field(default_factory=dict)
    full_batch: int = 1
    precision: str = "float32"
    full_step: int = 1


class PipelineStage:
    """A step before or after the core. Its state, if any, is the dense variable `variable`. Not thread-safe."""

    name: str

    def __init__(self, spec: PipelineSpec) -> None:
        self.layout = spec.layout
        self.variable = self.name
        self._shift = np.float32(spec.shift)

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:
        return cls.name in spec.options

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {}


class InputStage(PipelineStage, ABC):
    """A stage that transforms the numeric inputs. `layout` describes its output, which the next stage gets."""

    # The names of the inputs for which the core must not learn a linear weight.
    unweighted: Sequence[str] = ()

    @abstractmethod
    def apply(self, numbers: F32, dense: Mapping[str, F32], updates: dict[str, F32] | None) -> F32:
        """Return the transformed inputs. In training, also add the variable's update to `updates`."""

    @abstractmethod
    def to_onnx(self, numbers: Value, dense: Mapping[str, F32]) -> Value:
        """Add apply() to an ONNX graph."""


class OffsetStage(PipelineStage, ABC):
    """A stage that adds to the core's logits. The core trains on the errors of the sum."""

    @abstractmethod
    def offsets(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        """Return the offset of each logit."""

    @abstractmethod
    def update(self, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        """Return the variable's update after a training batch, if any."""

    @abstractmethod
    def to_onnx(self, given: GraphInputs) -> Value:
        """Add offsets() to an ONNX graph."""

    def preload(self, dense: Mapping[str, F32]) -> None:
        """Load any data that a replica needs before it serves these changed variables."""


class OutputStage(PipelineStage, ABC):
    """A stage that corrects the logits of one label, given the untransformed inputs.

    The core trains without the correction.
    """

    # Whether the stage, if it is the first, fits delayed labels to the logits from before the batch. The logits
    # of per-example training reflect the batch's earlier labels, which served logits did not.
    prefers_batch_logits = False
    stream_share = 1.0

    def set_stream_share(self, share: float) -> None:
        """Set the share of the job's examples that this worker trains on."""
        self.stream_share = share

    @abstractmethod
    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        """Return the corrected logits, and leave `logits` unchanged."""

    @abstractmethod
    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        """Return the variable's update for a non-empty training batch and its uncorrected logits."""

    @abstractmethod
    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        """Add apply() to an ONNX graph."""


class LabelStage(OutputStage):
    """Runs an output stage on one label of a multi-task model, with the variable `STAGE:LABEL`."""

    def __init__(self, stage: OutputStage, labels: Sequence[str], label: str) -> None:
        self._stage = stage
        self._label_index = labels.index(label)
        self._width = len(labels)
        self.name = stage.name
        self.layout = stage.layout
        self.variable = stage.variable = f"{stage.name}:{label}"

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return self._stage.dense_shapes()

    def set_stream_share(self, share: float) -> None:
        self._stage.set_stream_share(share)

    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        corrected = logits.copy()
        corrected[:, self._label_index] = self._stage.apply(logits[:, self._label_index], given)
        return corrected

    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        rows = np.flatnonzero(~np.isnan(batch.labels[:, self._label_index]))
        labeled = replace(batch, labels=batch.labels[:, self._label_index])
        if len(rows) < batch.size:
            labeled = select_rows(labeled, rows)
        if not len(rows):
            return {}
        return self._stage.update(logits[rows, self._label_index], labeled, dense)

    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        columns = [logits.columns(at, at + 1) for at in range(self._width)]
        columns[self._label_index] = self._stage.to_onnx(columns[self._label_index], given)
        return concat_tensors(columns)
