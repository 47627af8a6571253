"""A test model whose gradient is -1 for every occurrence of a feature ID, to verify exactly-once training.

With SGD at learning rate 1, an ID's weight equals its number of occurrences, exactly up to 2^24. Fault tests
compare the two after killing processes and replaying batches. Every logit is zero.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.section import section
from trilith.model.batch import Gradients
from trilith.model.models.options import ModelOptions, kind_option
from trilith.model.models.scratch import SavedForward

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.model import DenseShape, Model


class Counting:
    """A model whose single weight per ID counts that ID's occurrences. It has no dense variables."""

    row_width = leading_zeros = 1

    def __init__(self, layout: FeatureLayout) -> None:
        del layout
        self._pending: SavedForward[None] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {}

    def forward(self, inputs: Inputs) -> F32:
        self._pending.put(inputs, None)
        return np.zeros(inputs.batch.size, np.float32)

    def backward(self, dlogits: F32) -> Gradients:
        """Return the negated occurrence counts as row gradients, ignoring dlogits."""
        del dlogits
        inputs, _ = self._pending.take()
        rows = {
            table: -lookup.counts.astype(np.float32).reshape(-1, 1)
            for table, lookup in inputs.lookups.items()
        }
        return Gradients(rows, {})


@section
class CountingModel(ModelOptions):
    """A test model that counts ID occurrences to verify exactly-once training. It makes no predictions."""

    is_linear = True
    needs_ids = False

    kind: Literal["counting"] = kind_option()

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        return Counting(layout)
