"""A multi-layer perceptron with ReLU."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.kernels.layers import bias_relu, relu_gradient
from trilith.model.kernels.shares import sum_field_vectors, sum_field_vectors_gradient
from trilith.model.kernels.sparse_product import BLOCK, sparse_backward
from trilith.model.kernels.tile import WIDE
from trilith.model.model import DenseShape
from trilith.model.models.packed_mlp import PackedMlp
from trilith.model.models.scratch import aligned_empty

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.graph import Value
    from trilith.model.models.scratch import Scratch
    from trilith.model.products import LayerProducts
    from trilith.ps.dense.spec import Parts

# Skipping inactive units beats BLAS up to this share of active ones. A batch needs _LEAST_EXAMPLES to repay transposing
# the weights. The share is estimated from about _SAMPLED_EXAMPLES of them.
_MOST_ACTIVE = 0.25
_LEAST_EXAMPLES = 256
_SAMPLED_EXAMPLES = 16


class Product(Protocol):
    """An interface for a layer's matrix multiplication and its gradient."""

    def forward(self, x: F32, weight: F32, out: F32, products: LayerProducts) -> None:
        """Compute out = x @ weight, with shapes [n, width] = [n, D] @ [D, width]."""
        ...

    def backward(self, x: F32, weight: F32, dout: F32, dx: F32, products: LayerProducts) -> F32:
        """Return the weight gradient, summed over examples, and write the input gradient to `dx`."""
        ...


class MatrixProduct:
    def forward(self, x: F32, weight: F32, out: F32, products: LayerProducts) -> None:
        products.forward(x, weight, out)

    def backward(self, x: F32, weight: F32, dout: F32, dx: F32, products: LayerProducts) -> F32:
        # A unit that ReLU turned off has a zero in `dout`, so a sample estimates the share of active units. The sparse
        # kernel needs whole tiles of WIDE inputs. products.cost lowers the limit if dense products are faster than
        # float32.
        if len(x) >= _LEAST_EXAMPLES and x.shape[1] % WIDE == 0:
            sample = dout[:: len(x) // _SAMPLED_EXAMPLES]
            if np.count_nonzero(sample != 0) <= _MOST_ACTIVE * products.cost * sample.size:
                return _sparse_backward(x, weight, dout, dx)
        products.input_gradient(dout, weight, dx)
        return products.weight_gradient(x, dout)


def _sparse_backward(x: F32, weight: F32, dout: F32, dx: F32) -> F32:
    """Do the work of Product.backward() with a kernel that skips the zeros of `dout`."""
    # The kernel takes the weights, and returns their gradient, with one row per unit.
    units = weight.shape[1]
    by_unit, dweight = aligned_empty(2 * weight.size).reshape(2, units, -1)
    by_unit[:] = weight.T
    dweight[:] = 0

    # The kernel lists the nonzero gradients of up to BLOCK examples for each unit, and those of one example for all
    # units. Its scratch is the length of each unit's list, and the scales and lines of all entries.
    size = units * (BLOCK + 1)
    scratch = np.zeros(units, np.int64), np.empty(size, np.float32), np.empty(size, np.int64)
    sparse_backward(x.ravel(), by_unit.ravel(), dout.ravel(), dx.ravel(), dweight.ravel(), *scratch)
    transposed: F32 = dweight.T.copy()
    return transposed


def warm_up_layers(*, backward: bool = True) -> None:
    """Compile the kernels for sparse gradients and repeated IDs, which a warm-up batch is too small to reach."""
    arguments = np.zeros(1, np.float32), np.zeros(1, np.int64), 1, np.zeros(1, np.float32)
    sum_field_vectors(*arguments)
    if backward:
        sum_field_vectors_gradient(*arguments)
        _sparse_backward(*np.zeros((4, WIDE, WIDE), np.float32))


class Mlp:
    """An MLP with h_i = relu(h_{i-1} @ W_i + b_i) and variables {name}.{i}.weight and {name}.{i}.bias.

    Initial weights have variance 2 / fan_in (He et al. 2015). Without hidden layers, it is the identity.
    parts: The features of the inputs; see DenseShape. first: A custom product for the first layer.
    """

    def __init__(
        self,
        name: str,
        parts: Parts,
        hidden: Sequence[int],
        scratch: Scratch,
        first: Product | None = None,
    ) -> None:
        self._name = name
        self._parts = parts
        self._widths = (sum(extent for _, extent in parts), *hidden)
        self._scratch = scratch
        plain = MatrixProduct()
        self._layers = [first or plain, *(plain for _ in hidden[1:])]
        self._outputs: list[F32] = []

    @property
    def out_width(self) -> int:
        return self._widths[-1]

    def dense_shapes(self) -> dict[str, DenseShape]:
        shapes: dict[str, DenseShape] = {}
        for i, (width, out) in enumerate(zip(self._widths, self._widths[1:], strict=False)):
            parts = (self._parts, None) if i == 0 else ()
            shapes[self._weight_name(i)] = DenseShape((width, out), math.sqrt(2.0 / width), parts)
            shapes[self._bias_name(i)] = DenseShape((out,))
        return shapes

    def absorb_inputs(self, inputs: Mapping[str, F32], dense: Mapping[str, F32]) -> dict[str, F32]:
        """Return the change of the first bias that takes over these constant parts of the input."""
        if len(self._widths) == 1:
            return {}

        parts = [inputs.get(name, np.zeros(extent, np.float32)) for name, extent in self._parts]
        return {self._bias_name(0): np.concatenate(parts) @ dense[self._weight_name(0)]}

    def forward(self, x: F32, inputs: Inputs) -> F32:
        """Return the output (float32[n, out_width]) in scratch memory. x must not change before backward()."""
        self._outputs = [x]
        dense = inputs.dense
        for i in range(len(self._widths) - 1):
            h = self._scratch.matrix(self._weight_name(i), len(x), self._widths[i + 1])
            self._layers[i].forward(
                self._outputs[-1], dense[self._weight_name(i)], h, inputs.products
            )
            bias_relu(h, as_kernel_input(dense[self._bias_name(i)]))
            self._outputs.append(h)
        return self._outputs[-1]

    def to_onnx(self, x: Value, dense: Mapping[str, F32]) -> Value:
        for i in range(len(self._widths) - 1):
            x = (x @ dense[self._weight_name(i)] + dense[self._bias_name(i)]).apply("Relu")
        return x

    def to_packed(self, out: str) -> PackedMlp:
        """Return an inference-only version of this MLP. `out` names the output layer's weight variable."""
        layers = [(self._weight_name(i), self._bias_name(i)) for i in range(len(self._widths) - 1)]
        return PackedMlp(layers, self._widths, out)

    def backward(self, dh: F32, inputs: Inputs, grads: dict[str, F32]) -> F32:
        """Return the input gradient in scratch memory, and put the variables' summed gradients in `grads`.

        dh: float32[n, out_width], the gradient of the output. It is overwritten.
        """
        for i in reversed(range(len(self._widths) - 1)):
            layer = self._layers[i]
            weight = inputs.dense[self._weight_name(i)]
            below = self._outputs[i]
            dbias = np.empty(weight.shape[1], np.float32)
            relu_gradient(self._outputs[i + 1], dh, dbias)
            dbelow = self._scratch.matrix(f"{self._name}.{i}.dx", *below.shape)
            grads[self._weight_name(i)] = layer.backward(below, weight, dh, dbelow, inputs.products)
            grads[self._bias_name(i)] = dbias
            dh = dbelow
        return dh

    def _weight_name(self, i: int) -> str:
        return f"{self._name}.{i}.weight"

    def _bias_name(self, i: int) -> str:
        return f"{self._name}.{i}.bias"
