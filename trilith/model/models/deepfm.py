"""DeepFM: a factorization machine and an MLP that share embeddings (Guo et al. 2017)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from trilith.base.section import key, section
from trilith.model.batch import Gradients
from trilith.model.errors import ModelOptionsError
from trilith.model.model import DenseShape, LayeredOutputs
from trilith.model.models.fm import fm_onnx_logits
from trilith.model.models.linear import (
    LINEAR,
    linear_gradient,
    linear_logits,
    linear_shape,
    linear_shift,
)
from trilith.model.models.options import (
    WIDE_LAYERS,
    ModelOptions,
    Widths,
    dim_option,
    kind_option,
    layer_widths_option,
)
from trilith.model.models.pairs import PairEmbedding
from trilith.model.models.scratch import SavedForward, Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Model

_OUT = "mlp.out.weight"
# The maximum number of entries in the cache DeepFm._input_mappings. Requests usually all share one entry.
_MOST_ORDERS = 64


class _Activations(NamedTuple):
    """The results of a forward pass that the backward pass needs."""

    columns: I64  # each field's column in x, or -1
    x: F32  # the MLP's input
    sums: F32  # each example's sum of embeddings
    h: F32  # the MLP's output


class DeepFm:
    """The DeepFM model: logit = FM + w . MLP([embeddings | dense inputs]).

    An ID's row is [linear weight | embedding], as in the FM. The MLP's output has no bias, because the FM has one.
    """

    def __init__(self, layout: FeatureLayout, dim: int, hidden: Sequence[int]) -> None:
        from trilith.model.models.mlp import Mlp
        from trilith.model.models.shared_product import SharedProduct

        self._layout = layout
        self._dim = dim
        self.row_width = 1 + dim
        self.leading_zeros = 1
        self._embedding = PairEmbedding(layout, dim)
        self._scratch = Scratch()
        self._product = SharedProduct(layout, dim, lead=1, scratch=self._scratch)
        self._mlp = Mlp("mlp", layout.input_widths(dim), hidden, self._scratch, self._product)
        self._pending: SavedForward[_Activations] = SavedForward()
        self._packed = self._mlp.to_packed(_OUT)
        # For each order of fields seen in requests, the row of the MLP's first weight matrix that each input uses.
        self._input_mappings: dict[bytes, I64] = {}

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        top = self._mlp.out_width
        return {
            LINEAR: linear_shape(self._layout),
            **self._mlp.dense_shapes(),
            # Start at zero, so that the model begins as a plain FM.
            _OUT: DenseShape((top,)),
        }

    def absorb_rows(self, rows: Mapping[str, F32], dense: Mapping[str, F32]) -> dict[str, F32]:
        embeddings = {name: row[1:] for name, row in rows.items()}
        linear = linear_shift(rows.values(), dense[LINEAR])
        return {LINEAR: linear, **self._mlp.absorb_inputs(embeddings, dense)}

    def forward(self, inputs: Inputs) -> F32:
        return self.forward_with_dense_part(inputs).logits

    def forward_with_dense_part(self, inputs: Inputs) -> LayeredOutputs:
        logits = linear_logits(inputs.dense[LINEAR], inputs.batch.dense)
        # A field whose IDs repeat may be left out of x (column -1). SharedProduct then adds its part of the first
        # layer, and of the embedding gradients.
        columns = self._product.assign_columns(inputs)
        x = self._scratch.matrix("x", inputs.batch.size, self._product.width)
        sums = self._embedding.forward_pairs(inputs, logits, x, columns)
        x[:, x.shape[1] - self._layout.dense_width :] = inputs.batch.dense

        h = self._mlp.forward(x, inputs)
        deep = h @ inputs.dense[_OUT]
        logits += deep
        self._pending.put(inputs, _Activations(columns, x, sums, h))
        return LayeredOutputs(logits, deep, inputs.batch.dense)

    def forward_candidates(self, candidates: Candidates) -> F32:
        n = candidates.size
        dim = self._dim
        shared = candidates.shared
        embedding_width = (len(self._layout.fields) - shared) * dim
        logits = linear_logits(candidates.dense[LINEAR], candidates.numbers)

        # The first `shared` fields are equal for all candidates, so their embeddings are stored once, outside x.
        shared_inputs = self._scratch.matrix("shared", 1, shared * dim).reshape(-1)
        x = self._packed.input_buffer(n, embedding_width + self._layout.dense_width)
        self._embedding.add_candidate_logits(candidates, logits, shared_inputs, x)
        x[:n, embedding_width:] = candidates.numbers

        self._packed.add(
            shared_inputs,
            x,
            self._weight_rows_for_order(candidates.order),
            candidates.dense,
            logits,
        )
        return logits

    def _weight_rows_for_order(self, order: I64) -> I64:
        """Return the first layer's weight row for each input, if the fields come in this order. Results are cached."""
        cache_key = order.tobytes()
        rows = self._input_mappings.get(cache_key)
        if rows is None:
            if len(self._input_mappings) >= _MOST_ORDERS:
                self._input_mappings.clear()
            # Field f has the weight rows f * dim to (f + 1) * dim - 1, and the rows of the numbers follow all fields.
            vectors = (order[:, None] * self._dim + np.arange(self._dim)).reshape(-1)
            numbers = len(vectors) + np.arange(self._layout.dense_width)
            rows = self._input_mappings[cache_key] = self._packed.weight_rows(
                np.concatenate([vectors, numbers])
            )
        return rows

    def to_onnx(self, given: GraphInputs) -> Value:
        rows = given.stack_fields(self._layout)
        top = self._mlp.to_onnx(
            given.concat_with_dense(rows.columns(1, self.row_width)), given.dense
        )
        return fm_onnx_logits(given, rows, self._dim) + top @ given.dense[_OUT][:, None]

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (columns, x, sums, h) = self._pending.take()
        grads, dx = self._backward_mlp(dlogits, inputs, h)
        grads[LINEAR] = linear_gradient(dlogits, inputs.batch.dense)
        examples = inputs.batch.size
        rows = self._embedding.backward_pairs(
            inputs, dlogits, sums, x, dx, columns, scale=max(examples, 1)
        )
        self._product.add_embedding_gradients(rows, examples)
        return Gradients(rows, grads)

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the gradients through the MLP only: embeddings and layers, but not the linear weights."""
        inputs, (columns, _, _, h) = self._pending.take()
        grads, dx = self._backward_mlp(dlogits, inputs, h)
        examples = inputs.batch.size
        rows = self._embedding.backward(inputs, np.zeros_like(dlogits), dx, columns, examples)
        self._product.add_embedding_gradients(rows, examples)
        return Gradients(rows, grads)

    def _backward_mlp(self, dlogits: F32, inputs: Inputs, h: F32) -> tuple[dict[str, F32], F32]:
        """Return the gradients of the MLP's variables and of its input, all averaged over examples.

        Embedding gradients must be sums, so the caller multiplies the input's gradient by the batch size. That is
        cheaper than computing sums here and then dividing the gradient of every MLP variable.
        """
        means: F32 = dlogits / np.float32(max(len(dlogits), 1))
        grads: dict[str, F32] = {_OUT: means @ h}
        dh = self._scratch.matrix("dh", *h.shape)
        np.multiply(means[:, None], inputs.dense[_OUT], out=dh)
        return grads, self._mlp.backward(dh, inputs, grads)


@section
class DeepFmModel(ModelOptions):
    """A factorization machine and an MLP that share embeddings. Best for numeric features and statistics."""

    by_example = True
    has_layers = True
    has_heads = True
    pools = True

    dim: int = dim_option()
    hidden: Widths | None = layer_widths_option(
        None,
        "null: [64, 64] for one binary label, and [256, 128] for other labels, feeds, stores of earlier "
        "releases, and stores created with `train.keep_adapting: false`.",
    )
    experts: int | None = key(
        "Number of expert MLPs that each label mixes with its own gate (MMoE), for jobs with several "
        "`labels`. If null, all labels share one MLP.",
        4,
        ge=2,
        le=64,
        default=None,
    )
    kind: Literal["deepfm"] = kind_option()

    def identity_settings(self) -> dict[str, Any]:
        settings = ModelOptions.identity_settings(self) | {"hidden": self.hidden or WIDE_LAYERS}
        if self.experts is None:  # keeps the fingerprint of stores that predate this option
            del settings["experts"]
        return settings

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        hidden = self.hidden or WIDE_LAYERS
        if heads:
            from trilith.model.models.multi_head import MultiHeadDeepFm

            return MultiHeadDeepFm(layout, self.dim, hidden, heads, self.experts)
        if self.experts is not None:
            raise ModelOptionsError(self.kind, ["`experts` requires several labels; remove it"])
        return DeepFm(layout, self.dim, hidden)
