"""The cross layers of DCN-v2, with full or low-rank matrices (Wang et al. 2021, eq. 1 and 2)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.kernels.layers import cross_layer, cross_layer_gradient
from trilith.model.model import DenseShape

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.graph import Value
    from trilith.model.models.scratch import Scratch
    from trilith.ps.dense.spec import Parts


class CrossNet:
    """DCN-v2 cross layers: x_{i+1} = x_0 * (x_i @ W_i + b_i) + x_i, with W_i = V_i @ U_i if a rank is given.

    The variables are {name}.{i}.bias [D] and either {name}.{i}.weight [D, D], or {name}.{i}.v [D, rank] and
    {name}.{i}.u [rank, D]. `parts` names the features of the D inputs; see DenseShape.
    """

    def __init__(
        self, name: str, parts: Parts, layers: int, rank: int | None, scratch: Scratch
    ) -> None:
        self._name = name
        self._parts = parts
        self._width = sum(extent for _, extent in parts)
        self._layers = layers
        self._rank = rank
        self._scratch = scratch
        self._inputs: list[F32] = []

    def dense_shapes(self) -> dict[str, DenseShape]:
        """Return the variables' shapes by name, with initial scales that preserve the variance."""
        shapes: dict[str, DenseShape] = {}
        width = self._width
        rank = self._rank
        parts = self._parts
        for i in range(self._layers):
            if rank is None:
                shapes[self._variable_name(i, "weight")] = DenseShape(
                    (width, width), math.sqrt(1.0 / width), (parts, parts)
                )
            else:
                shapes[self._variable_name(i, "v")] = DenseShape(
                    (width, rank), math.sqrt(1.0 / width), (parts, None)
                )
                shapes[self._variable_name(i, "u")] = DenseShape(
                    (rank, width), math.sqrt(1.0 / rank), (None, parts)
                )
            shapes[self._variable_name(i, "bias")] = DenseShape((width,), parts=(parts,))
        return shapes

    def forward(self, x0: F32, inputs: Inputs) -> F32:
        """Return the output (float32[n, D]) in scratch memory. x0 must not change before backward()."""
        self._inputs = [x0]
        dense = inputs.dense
        products = inputs.products
        for i in range(self._layers):
            x = self._inputs[-1]
            z = self._scratch_matrix(i, "z", x)
            if self._rank is None:
                products.forward(x, dense[self._variable_name(i, "weight")], z)
            else:
                low = self._low_rank_scratch(i, "low", x)
                products.forward(x, dense[self._variable_name(i, "v")], low)
                products.forward(low, dense[self._variable_name(i, "u")], z)

            out = self._scratch_matrix(i, "out", x)
            cross_layer(x0, x, z, dense[self._variable_name(i, "bias")], out)
            self._inputs.append(out)
        return self._inputs[-1]

    def to_onnx(self, x0: Value, dense: Mapping[str, F32]) -> Value:
        x = x0
        for i in range(self._layers):
            z = x
            for part in ("weight",) if self._rank is None else ("v", "u"):
                z = z @ dense[self._variable_name(i, part)]
            x = x0 * (z + dense[self._variable_name(i, "bias")]) + x
        return x

    def backward(self, dout: F32, inputs: Inputs, grads: dict[str, F32]) -> F32:
        """Return the gradient of x0 in scratch memory, and put the variables' summed gradients in `grads`.

        dout: float32[n, D], the gradient of the output. It is overwritten.
        """
        x0 = self._inputs[0]
        dense = inputs.dense
        products = inputs.products

        dx0 = self._scratch.matrix(f"{self._name}.dx0", *x0.shape)
        dx0.fill(0)
        dz = self._scratch.matrix(f"{self._name}.dz", *x0.shape)
        dx = self._scratch.matrix(f"{self._name}.through", *x0.shape)

        # With z = x_i @ W_i + b_i, the kernel adds dout * z to dx0 and sets dz = dout * x0. The gradient of x_i is then
        # dout (the residual path) plus dx (the path through z). Scratch matrices keep their forward values by name.
        for i in reversed(range(self._layers)):
            x = self._inputs[i]
            dbias = np.empty(self._width, np.float32)
            cross_layer_gradient(x0, self._scratch_matrix(i, "z", x), dout, dx0, dz, dbias)
            grads[self._variable_name(i, "bias")] = dbias

            if self._rank is None:
                grads[self._variable_name(i, "weight")] = products.weight_gradient(x, dz)
                products.input_gradient(dz, dense[self._variable_name(i, "weight")], dx)
            else:
                low = self._low_rank_scratch(i, "low", x)
                dlow = self._low_rank_scratch(0, "dlow", x)
                grads[self._variable_name(i, "u")] = products.weight_gradient(low, dz)
                products.input_gradient(dz, dense[self._variable_name(i, "u")], dlow)
                grads[self._variable_name(i, "v")] = products.weight_gradient(x, dlow)
                products.input_gradient(dlow, dense[self._variable_name(i, "v")], dx)
            dout += dx

        dx0 += dout
        return dx0

    def _variable_name(self, i: int, part: str) -> str:
        return f"{self._name}.{i}.{part}"

    def _scratch_matrix(self, i: int, part: str, like: F32) -> F32:
        return self._scratch.matrix(self._variable_name(i, part), *like.shape)

    def _low_rank_scratch(self, i: int, part: str, like: F32) -> F32:
        return self._scratch.matrix(self._variable_name(i, part), len(like), self._rank or 0)
