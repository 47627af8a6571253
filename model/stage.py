"""The three kinds of stages that a pipeline runs around a model's core (ADR 0117)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from trilith.model.loss import LOGISTIC, Loss

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import DenseShape


@dataclass(frozen=True)
class PipelineSpec:
    """The settings from which a pipeline's stages are built.

    initial_bias: Fixed log odds to add to the core's scores, or None for those of the observed mean label.
    shift: The logit correction for negative sampling. Only logits of examples without labels include it.
    options: The settings of each optional stage that is in use, by the stage's name.
    """

    layout: FeatureLayout
    loss: Loss = LOGISTIC
    initial_bias: float | None = None
    shift: float = 0.0
    options: Mapping[str, Any] = field(default_factory=dict)


class Stage:
    """A step before or after the core. Its state, if any, is the dense variable `variable`. Not thread-safe."""

    name: ClassVar[str]

    def __init__(self, spec: PipelineSpec) -> None:
        self.layout, self.variable = spec.layout, self.name

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:
        return cls.name in spec.options

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {}


class InputStage(Stage, ABC):
    """A stage that transforms the numeric inputs. `layout` describes its output, which the next stage gets."""

    # The names of the inputs for which the core must not learn a linear weight.
    unweighted: Sequence[str] = ()

    @abstractmethod
    def apply(self, numbers: F32, dense: Mapping[str, F32], updates: dict[str, F32] | None) -> F32:
        """Return the transformed inputs. In training, also add the variable's update to `updates`."""

    @abstractmethod
    def graph(self, numbers: Value, dense: Mapping[str, F32]) -> Value:
        """Add apply() to an ONNX graph."""


class OffsetStage(Stage, ABC):
    """A stage that adds to the core's logits. The core trains on the errors of the sum."""

    @abstractmethod
    def offsets(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        """Return the offset of each logit."""

    @abstractmethod
    def update(self, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        """Return the variable's update after a training batch, if any."""

    @abstractmethod
    def graph(self, given: GraphInputs) -> Value:
        """Add offsets() to an ONNX graph."""

    def preload(self, dense: Mapping[str, F32]) -> None:
        """Load any data that a replica needs before it serves these changed variables."""


class OutputStage(Stage, ABC):
    """A stage that corrects logits, given the untransformed inputs. The core trains without the correction."""

    # Whether the stage, if it is the first, fits delayed labels to the logits from before the batch. The logits
    # of per-example training reflect the batch's earlier labels, which served logits did not.
    prefers_batch_logits = False

    @abstractmethod
    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        """Return the corrected logits as a new array."""

    @abstractmethod
    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        """Return the variable's update for a non-empty training batch and its uncorrected logits."""

    @abstractmethod
    def graph(self, logits: Value, given: GraphInputs) -> Value:
        """Add apply() to an ONNX graph."""
