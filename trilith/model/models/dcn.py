"""DCN-v2: explicit feature crosses in parallel with or below an MLP (Wang et al. 2021, section 3)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.section import key, section
from trilith.model.batch import Gradients
from trilith.model.graph import concat_tensors
from trilith.model.model import DenseShape
from trilith.model.models.embedding import Embedding
from trilith.model.models.linear import LINEAR, linear_gradient, linear_logits, linear_shape
from trilith.model.models.options import (
    MOST_LAYERS,
    ModelOptions,
    Width,
    Widths,
    dim_option,
    kind_option,
    layer_widths_option,
)
from trilith.model.models.scratch import SavedForward, Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Model

Structure = Literal["parallel", "stacked"]
_OUT_DEEP = "mlp.out.weight"
_OUT_CROSS = "cross.out.weight"


class Dcn:
    """The DCN-v2 model, with input x0 = [embeddings | dense inputs]. IDs have no linear weights.

    parallel: logit = w_c . cross(x0) + w_d . mlp(x0). stacked: logit = w_d . mlp(cross(x0)).
    A bias and a linear term of the dense inputs are added to the logit.
    """

    takes_pooled_rows = True

    def __init__(
        self,
        layout: FeatureLayout,
        dim: int,
        hidden: Sequence[int],
        cross_layers: int,
        rank: int | None,
        structure: Structure,
    ) -> None:
        from trilith.model.models.cross_net import CrossNet
        from trilith.model.models.mlp import Mlp

        self._layout = layout
        self.row_width = dim
        self.leading_zeros = 0
        self._embedding = Embedding(layout, dim, lead=False)
        self._width = self._embedding.width + layout.dense_width
        self._parallel = structure == "parallel"

        self._scratch = Scratch()
        self._parts = layout.input_widths(dim)
        self._cross = CrossNet("cross", self._parts, cross_layers, rank, self._scratch)
        # A job that resumes with new settings keeps the weights of inputs with the same name. The prefix keeps a
        # stacked MLP from inheriting the weights of a parallel one.
        crossed = tuple((f"crossed\t{name}", extent) for name, extent in self._parts)
        self._mlp = Mlp("mlp", self._parts if self._parallel else crossed, hidden, self._scratch)
        self._pending: SavedForward[tuple[F32, F32]] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        top = self._mlp.out_width
        shapes = {
            LINEAR: linear_shape(self._layout),
            **self._cross.dense_shapes(),
            **self._mlp.dense_shapes(),
            _OUT_DEEP: DenseShape((top,), math.sqrt(1.0 / top)),
        }
        if self._parallel:
            shapes[_OUT_CROSS] = DenseShape(
                (self._width,), math.sqrt(1.0 / self._width), (self._parts,)
            )
        return shapes

    def forward(self, inputs: Inputs) -> F32:
        x0 = self._scratch.matrix("x0", inputs.batch.size, self._width)
        logits = linear_logits(inputs.dense[LINEAR], inputs.batch.dense)
        self._embedding.forward(inputs, logits, x0)
        x0[:, self._embedding.width :] = inputs.batch.dense

        crossed = self._cross.forward(x0, inputs)
        deep = self._mlp.forward(x0 if self._parallel else crossed, inputs)
        logits += deep @ inputs.dense[_OUT_DEEP]
        if self._parallel:
            logits += crossed @ inputs.dense[_OUT_CROSS]
        self._pending.put(inputs, (crossed, deep))
        return logits

    def to_onnx(self, given: GraphInputs) -> Value:
        x0 = concat_tensors(
            [*(given.rows[name] for name in self._layout.field_names), given.numbers]
        )
        crossed = self._cross.to_onnx(x0, given.dense)
        deep = self._mlp.to_onnx(x0 if self._parallel else crossed, given.dense)
        logits = given.linear_term(LINEAR) + deep @ given.dense[_OUT_DEEP][:, None]
        return logits + crossed @ given.dense[_OUT_CROSS][:, None] if self._parallel else logits

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (crossed, deep) = self._pending.take()
        grads = {LINEAR: linear_gradient(dlogits, inputs.batch.dense)}
        summed = {_OUT_DEEP: dlogits @ deep}
        ddeep = self._scratch.matrix("ddeep", *deep.shape)
        np.multiply(dlogits[:, None], inputs.dense[_OUT_DEEP], out=ddeep)
        dx = self._mlp.backward(ddeep, inputs, summed)

        if self._parallel:
            summed[_OUT_CROSS] = dlogits @ crossed
            dcrossed = self._scratch.matrix("dcrossed", *crossed.shape)
            np.multiply(dlogits[:, None], inputs.dense[_OUT_CROSS], out=dcrossed)
            dx += self._cross.backward(dcrossed, inputs, summed)
        else:
            dx = self._cross.backward(dx, inputs, summed)

        rows = self._embedding.backward(inputs, dlogits, dx)
        mean = np.float32(1.0 / max(len(dlogits), 1))
        for name, grad in summed.items():
            grad *= mean
            grads[name] = grad
        return Gradients(rows, grads)


@section
class DcnModel(ModelOptions):
    """DCN-v2 (Deep & Cross Network), which combines explicit cross layers with an MLP."""

    has_layers = True
    pools = True
    mixes_dims = True

    dim: int = dim_option()
    hidden: Widths = layer_widths_option()
    cross_layers: int = key("Number of cross layers.", 3, ge=1, le=MOST_LAYERS, default=2)
    rank: Width | None = key(
        "Rank of the cross layers' weight matrices. Lower ranks are cheaper. If null, full-rank "
        "matrices are used.",
        32,
        default=None,
    )
    structure: Structure = key(
        "Whether the MLP runs in parallel with the cross layers or is stacked on top of them.",
        "stacked",
        default="parallel",
    )
    kind: Literal["dcn"] = kind_option()

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        del heads
        return Dcn(layout, self.dim, self.hidden, self.cross_layers, self.rank, self.structure)
