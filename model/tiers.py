"""A two-tier model, which adds its own logits to those of a frozen base model.

The base model's version number is stored as a dense variable next to the weights. The weights therefore stay
paired with the right base model after a crash, and an ordinary gradient push can change the version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.model.batch import Batch, Gradients
from trilith.model.loss import loss_of
from trilith.model.model import DenseShape
from trilith.model.normalised import initial_logit_of
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model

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

    def base(self, number: int) -> FrozenBase:
        """Return base model `number` (0: the newest), loading it if needed. Raises PsError if it is gone."""
        ...

    def newest(self) -> int:
        """Return the number of the newest loaded base model, or 0 if there is none. Does not block."""
        ...


class TieredModel:
    """A model that adds its own logits to those of a frozen base model.

    When a newer base model has loaded, the next training batch switches to it. Trained embeddings are kept.
    """

    def __init__(self, model: Model, layout: FeatureLayout, bases: FrozenBases) -> None:
        """Take ownership of the trainable `model`. `layout` must include all features of the base model."""
        self.loss = loss_of(model)
        self.initial_logit = initial_logit_of(model)
        self._model = model
        self._numbers = layout.numbers
        self._bases = bases
        # Keeps the base model in use alive. For inference, only prepare() sets this.
        self._kept: FrozenBase | None = None
        self._dense: Mapping[str, F32] = {}

    @property
    def row_width(self) -> int:
        return self._model.row_width

    @property
    def leading_zeros(self) -> int:
        return self._model.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes, including `base`, which stores the base model's version number."""
        named = DenseShape((4,), optimizer=RunningMean(group=4, horizon=1.0))
        return {**self._model.dense_shapes(), BASE: named}

    def forward(self, inputs: Inputs) -> F32:
        self._dense = inputs.dense
        return self._model.forward(inputs) + self.base_logits(inputs.batch, inputs.dense)

    def backward(self, dlogits: F32) -> Gradients:
        """Return the model's own gradients, plus the update that switches to a newer base model, if any."""
        found = self._model.backward(dlogits)
        return Gradients(found.rows, {**found.dense, **self.successor(self._dense)})

    def base_logits(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        """Return the base model's logits for a batch (float32[size]). Raises PsError if that model is gone.

        dense: The dense variables that were pulled with the batch's rows.
        """
        number = number_of(dense[BASE])
        base = self._kept
        if base is None or base.number != number:
            base = self._bases.base(number)
            if batch.labels is not None:
                self._kept = base
        layout = base.layout
        columns = {field.name: batch.columns[field.name] for field in layout.fields}
        numbers = [self._numbers.index(name) for name in layout.numbers]
        return base.logits(Batch(batch.size, columns, batch.dense[:, numbers], batch.event_ts_us))

    def successor(self, dense: Mapping[str, F32]) -> dict[str, F32]:
        """Return the gradient that switches to a newer base model version, or {} if there is none."""
        newest = self._bases.newest()
        return {BASE: base_update(newest)} if newest > number_of(dense[BASE]) else {}

    def prepare(self, dense: Mapping[str, F32]) -> None:
        """Load the base model version recorded in the dense variables. Raises PsError if it no longer exists."""
        self._bases.newest()  # start loading it before it is selected
        if BASE not in dense:
            return
        number = number_of(dense[BASE])
        if self._kept is None or self._kept.number != number:
            self._kept = self._bases.base(number)


def base_update(number: int) -> F32:
    """Return the update that sets the dense variable `base` to a base model number."""
    words = [number >> shift & _WORD for shift in (2 * _WORD_BITS, _WORD_BITS, 0)]
    return np.array([_REPLACES, *words], np.float32)


def number_of(variable: F32) -> int:
    """Return the base model number stored in the variable, or 0 if there is none yet."""
    first, second, third = (int(word) for word in variable[1:].tolist())
    return first << 2 * _WORD_BITS | second << _WORD_BITS | third
