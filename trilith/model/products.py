"""The three matrix products of a dense layer, in float32."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32


class LayerProducts:
    """The products of a layer with input x [n, k], weight [k, m] and output [n, m], all C-contiguous.

    cost: The time of a product relative to float32. The cheaper it is, the less a layer gains by avoiding it.
    """

    cost = 1.0

    def forward(self, x: F32, weight: F32, out: F32) -> None:
        """Compute out = x @ weight."""
        np.matmul(x, weight, out=out)

    def input_gradient(self, dout: F32, weight: F32, dx: F32) -> None:
        """Write dout @ weight.T to the first k columns of `dx`."""
        np.matmul(dout, weight.T, out=dx[:, : len(weight)])

    def weight_gradient(self, x: F32, dout: F32) -> F32:
        """Return x.T @ dout."""
        return x.T @ dout


FLOAT32 = LayerProducts()
