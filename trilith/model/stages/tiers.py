"""A two-tier model, which adds its own logits to those of a frozen base model.

The base model's version number is stored as a dense variable next to the weights. The weights therefore stay
paired with the right base model after a crash, and an ordinary gradient push can change the version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.model.batch import Batch
from trilith.model.errors import ModelError
from trilith.model.model import DenseShape
from trilith.model.stages.stage import OffsetStage, PipelineSpec
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value

BASE = "base"
# float32 is exact up to 2^24, so a 60-bit base model number is split into three words.
_WORD_BITS = 20
_WORD = (1 << _WORD_BITS) - 1
# With a count this large, a running mean becomes exactly the pushed value.
_REPLACES = 2.0**30


class FrozenBase(Protocol):
    """A frozen base model and its feature layout. `number` increases with each version; 0 means none."""

    @property
    def number(self) -> int: ...

    @property
    def layout(self) -> FeatureLayout: ...

    def logits(self, batch: Batch) -> F32:
        """Return the base model's logits for a batch, as float32[size]. Thread-safe."""
        ...


class FrozenBases(Protocol):
    """A thread-safe source of the versions of a base model."""

    def get_base_model(self, number: int) -> FrozenBase:
        """Return base model `number` (0: the newest), loading it if needed. Raises PsError if it is gone."""
        ...

    def newest_model_number(self) -> int:
        """Return the number of the newest loaded base model, or 0 if there is none. Does not block."""
        ...


class BaseModelStage(OffsetStage):
    """Adds the logits of a frozen base model. The job must have all features of the base model.

    When a newer base model has loaded, the next training batch switches to it. Trained embeddings are kept.
    """

    name = BASE

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        self._bases: FrozenBases = spec.options[BASE]
        # This reference keeps the current base model in memory. For inference, only preload() sets it.
        self._current_base: FrozenBase | None = None

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        # The variable holds a count, and the three words of the number.
        return {BASE: DenseShape((4,), optimizer=RunningMean(group=4, horizon=1.0))}

    def offsets(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        """Return the base model's logits (float32[size]). Raises PsError if that model is gone."""
        number = base_model_number(dense[BASE])
        base = self._current_base
        if base is None or base.number != number:
            base = self._bases.get_base_model(number)
            if batch.labels is not None:
                self._current_base = base
        layout = base.layout
        columns = {field.name: batch.columns[field.name] for field in layout.fields}
        numbers = [self.layout.numbers.index(name) for name in layout.numbers]
        return base.logits(Batch(batch.size, columns, batch.dense[:, numbers], batch.event_ts_us))

    def update(self, dense: Mapping[str, F32]) -> dict[str, F32]:
        """Return the gradient that switches to a newer base model version, or {} if there is none."""
        newest = self._bases.newest_model_number()
        return {BASE: base_number_update(newest)} if newest > base_model_number(dense[BASE]) else {}

    def to_onnx(self, given: GraphInputs) -> Value:  # noqa: ARG002
        raise ModelError("this model does not support ONNX export; export it with --format parquet")

    def preload(self, dense: Mapping[str, F32]) -> None:
        """Load the base model version recorded in the dense variables. Raises PsError if it no longer exists."""
        self._bases.newest_model_number()  # start loading it before it is selected
        if BASE not in dense:
            return
        number = base_model_number(dense[BASE])
        if self._current_base is None or self._current_base.number != number:
            self._current_base = self._bases.get_base_model(number)


def base_number_update(number: int) -> F32:
    """Return the update that sets the dense variable `base` to a base model number."""
    words = [(number >> shift) & _WORD for shift in (2 * _WORD_BITS, _WORD_BITS, 0)]
    return np.array([_REPLACES, *words], np.float32)


def base_model_number(variable: F32) -> int:
    """Return the base model number stored in the variable, or 0 if there is none yet."""
    first, second, third = (int(word) for word in variable[1:].tolist())
    return (first << (2 * _WORD_BITS)) | (second << _WORD_BITS) | third
