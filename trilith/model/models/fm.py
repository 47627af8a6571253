"""The second-order factorization machine (Rendle 2010)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.section import section
from trilith.model.batch import Gradients
from trilith.model.graph import pairwise_products
from trilith.model.models.linear import (
    LINEAR,
    linear_gradient,
    linear_logits,
    linear_shape,
    linear_shift,
)
from trilith.model.models.options import ModelOptions, dim_option, kind_option
from trilith.model.models.pairs import PairEmbedding
from trilith.model.models.scratch import SavedForward, Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import DenseShape, Model


class FactorisationMachine:
    """A factorization machine: logit = bias + sum of weights + dense @ w + sum of pairwise <v_f, v_g>.

    A row is [w | v], and dense inputs are only linear. A multi-valued field is pooled first, so its values do
    not interact with each other.
    """

    def __init__(self, layout: FeatureLayout, dim: int) -> None:
        self._layout = layout
        # Whether training, too, computes the linear term in float64, as inference always does.
        self._is_precise = bool(layout.standardised)
        self._dim = dim
        self.row_width = 1 + dim
        self.leading_zeros = 1
        self._embedding = PairEmbedding(layout, dim)
        # Only pooled embeddings must be saved for the backward pass.
        pooled = np.array([field.pooling is not None for field in layout.fields], np.bool_)
        # They lie side by side in x. The column -1 leaves a field out.
        self._columns = np.where(pooled, (np.cumsum(pooled) - 1) * dim, -1)
        self._width = int(np.count_nonzero(pooled)) * dim
        self._scratch = Scratch()
        self._pending: SavedForward[tuple[F32, F32]] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {LINEAR: linear_shape(self._layout)}

    def absorb_rows(self, rows: Mapping[str, F32], dense: Mapping[str, F32]) -> dict[str, F32]:
        return {LINEAR: linear_shift(rows.values(), dense[LINEAR])}

    def forward(self, inputs: Inputs) -> F32:
        x = self._scratch.matrix("x", inputs.batch.size, self._width)
        # A prediction must not depend on the row's position in its batch.
        is_precise = self._is_precise or not inputs.has_labels
        logits = linear_logits(inputs.dense[LINEAR], inputs.batch.dense, is_precise)
        sums = self._embedding.forward_pairs(inputs, logits, x, self._columns)
        self._pending.put(inputs, (x, sums))
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        logits = linear_logits(candidates.dense[LINEAR], candidates.numbers, precise=True)
        nowhere = np.empty((0, 0), np.float32)
        self._embedding.add_candidate_logits(candidates, logits, nowhere.reshape(-1), nowhere)
        return logits

    def to_onnx(self, given: GraphInputs) -> Value:
        return fm_onnx_logits(given, given.stack_fields(self._layout), self._dim)

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (x, sums) = self._pending.take()
        dx = self._scratch.matrix("dx", *x.shape)
        dx[:] = 0  # no layers read x, so it gets only the pairwise gradient from backward_pairs()
        rows = self._embedding.backward_pairs(inputs, dlogits, sums, x, dx, self._columns)
        return Gradients(rows, {LINEAR: linear_gradient(dlogits, inputs.batch.dense)})


def fm_onnx_logits(given: GraphInputs, rows: Value, dim: int) -> Value:
    """Return a factorization machine's ONNX logits [n, 1] for rows [n, fields, 1 + dim]."""
    pairs = pairwise_products(rows.columns(1, 1 + dim)).sum(1, keepdims=True)
    return given.linear_term(LINEAR) + rows.columns(0, 1).sum(1) + pairs


@section
class FmModel(ModelOptions):
    """A factorization machine (FM), which adds pairwise embedding interactions to logistic regression."""

    by_example = True
    pools = True

    dim: int = dim_option()
    kind: Literal["fm"] = kind_option()

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        return FactorisationMachine(layout, self.dim)
