"""Logistic regression with a weight for every feature ID and dense input, plus a bias."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.jit.decorators import BRIEF
from trilith.base.section import section
from trilith.model.batch import Gradients
from trilith.model.kernels.candidates import add_weights, add_weights_small
from trilith.model.models.embedding import Embedding
from trilith.model.models.linear import (
    LINEAR,
    linear_gradient,
    linear_logits,
    linear_shape,
    linear_shift,
)
from trilith.model.models.options import ModelOptions, kind_option
from trilith.model.models.scratch import SavedForward

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import DenseShape, Model


class LogisticRegression:
    """Logistic regression: logit = bias + sum of ID weights + dense @ w (McMahan et al. 2013, section 3).

    All weights start at zero. A multi-valued feature adds the sum or mean of its weights.
    """

    row_width = leading_zeros = 1

    def __init__(self, layout: FeatureLayout) -> None:
        self._layout = layout
        self._embedding = Embedding(layout, 0, lead=True)
        self._no_vectors = np.empty((0, 0), np.float32)
        self._pending: SavedForward[None] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {LINEAR: linear_shape(self._layout)}

    def absorb_rows(self, rows: Mapping[str, F32], dense: Mapping[str, F32]) -> dict[str, F32]:
        return {LINEAR: linear_shift(rows.values(), dense[LINEAR])}

    def forward(self, inputs: Inputs) -> F32:
        logits = linear_logits(inputs.dense[LINEAR], inputs.batch.dense)
        self._embedding.forward(inputs, logits, self._no_vectors)
        self._pending.put(inputs, None)
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        logits = linear_logits(candidates.dense[LINEAR], candidates.numbers)
        rows = as_kernel_input(candidates.rows).reshape(-1)
        add = add_weights_small if len(candidates.places) <= BRIEF else add_weights
        add(rows, candidates.places, candidates.shared, logits)
        return logits

    def to_onnx(self, given: GraphInputs) -> Value:
        return sum(given.rows.values(), given.linear_term(LINEAR))

    def backward(self, dlogits: F32) -> Gradients:
        inputs, _ = self._pending.take()
        rows = self._embedding.backward(inputs, dlogits, self._no_vectors)
        return Gradients(rows, {LINEAR: linear_gradient(dlogits, inputs.batch.dense)})


@section
class LogisticModel(ModelOptions):
    """Logistic regression."""

    by_example = True
    is_linear = True
    needs_ids = False

    kind: Literal["logistic"] = kind_option()

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        return LogisticRegression(layout)
