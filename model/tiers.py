"""A model in two tiers: what it learns is added to the logit of a frozen model, its base.

Which base that is, a dense variable of the shard says. So weights are never read above another base than the one
they were learned against, in training, in serving, or after any crash, and a new base comes in with an ordinary push.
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
# float32 counts exactly up to 2^24; a number of a base has 60 bits.
_WORD_BITS = 20
_WORD = (1 << _WORD_BITS) - 1
# A mean in which a batch weighs so much more than all before it is that of the batch, bit for bit.
_REPLACES = 2.0**30


class Base(Protocol):
    """A frozen model. number: rises with every base there is; 0 is none. layout: of the features that it reads."""

    @property
    def number(self) -> int: ...

    @property
    def layout(self) -> FeatureLayout: ...

    def logits(self, batch: Batch) -> F32:
        """Of examples with these features, float32[size]; for any thread."""
        ...


class Bases(Protocol):
    """The bases that a model may have; for any thread."""

    def base(self, number: int) -> Base:
        """The base of a number, which is read if need be; 0: the newest. Raises base.errors.PsError where it is gone."""
        ...

    def newest(self) -> int:
        """The number of the newest base that is at hand; 0: none is yet. Returns at once."""
        ...


class TieredModel:
    """A Model that adds its logits to those of a base. The base learns nothing.

    A newer base is named by the first batch after it is at hand. The model's own rows stay as they are.
    """

    def __init__(self, model: Model, layout: FeatureLayout, bases: Bases) -> None:
        """model: learns; this object's own. layout: of its features, which are all that a base reads, or more."""
        self.loss = loss_of(model)
        self.initial_logit = initial_logit_of(model)
        self._model = model
        self._numbers = layout.numbers
        self._bases = bases
        # What is used goes on being there. Threads that predict leave this to prepare().
        self._kept: Base | None = None
        self._dense: Mapping[str, F32] = {}

    @property
    def row_width(self) -> int:
        return self._model.row_width

    @property
    def leading_zeros(self) -> int:
        return self._model.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Those of the model, and base: float32[4], a count and the number of the base in three words."""
        named = DenseShape((4,), optimizer=RunningMean(group=4, horizon=1.0))
        return {**self._model.dense_shapes(), BASE: named}

    def forward(self, inputs: Inputs) -> F32:
        self._dense = inputs.dense
        return self._model.forward(inputs) + self.base_logits(inputs.batch, inputs.dense)

    def backward(self, dlogits: F32) -> Gradients:
        """The gradients of the model's own weights, and what names a newer base."""
        found = self._model.backward(dlogits)
        return Gradients(found.rows, {**found.dense, **self.successor(self._dense)})

    def base_logits(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        """What the base adds to the logits of a batch, float32[size]. dense: the variables read with its rows.

        Raises as Bases.base does.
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
        """The gradient that names a newer base than these variables do, if there is one; it goes with any push."""
        newest = self._bases.newest()
        return {BASE: naming(newest)} if newest > number_of(dense[BASE]) else {}

    def prepare(self, dense: Mapping[str, F32]) -> None:
        """Have the base at hand that these variables name, if they do, and keep it there. Raises as Bases.base does."""
        self._bases.newest()  # so that it is there before it is named
        if BASE not in dense:
            return
        number = number_of(dense[BASE])
        if self._kept is None or self._kept.number != number:
            self._kept = self._bases.base(number)


def naming(number: int) -> F32:
    """The gradient by which the variable `base` names a base, whatever it named before."""
    words = [number >> shift & _WORD for shift in (2 * _WORD_BITS, _WORD_BITS, 0)]
    return np.array([_REPLACES, *words], np.float32)


def number_of(variable: F32) -> int:
    """The number of the base that the variable names; 0: none yet."""
    first, second, third = (int(word) for word in variable[1:].tolist())
    return first << 2 * _WORD_BITS | second << _WORD_BITS | third
