"""The elementwise parts of dense layers, each fused into one pass over memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import kernel, with_signature

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@with_signature(matrices="h")
@kernel
def bias_relu(h: F32, bias: F32) -> None:
    """Add `bias` (float32[k]) to `h` (float32[n, k]) and apply ReLU, in place."""
    for i in range(h.shape[0]):
        for j in range(h.shape[1]):
            h[i, j] = max(h[i, j] + bias[j], np.float32(0))


@with_signature(matrices="h dh")
@kernel
def relu_gradient(h: F32, dh: F32, dbias: F32) -> None:
    """Backpropagate through bias_relu(): zero `dh` where `h` is 0, and write its column sums to `dbias`."""
    for j in range(h.shape[1]):
        dbias[j] = np.float32(0)
    for i in range(h.shape[0]):
        for j in range(h.shape[1]):
            g = dh[i, j] if h[i, j] > np.float32(0) else np.float32(0)
            dh[i, j] = g
            dbias[j] += g


@with_signature(matrices="x0 x z out")
@kernel
def cross_layer(x0: F32, x: F32, z: F32, bias: F32, out: F32) -> None:
    """Finish a DCN-v2 cross layer: z += bias in place, then out = x0 * z + x. Matrices are float32[n, D]."""
    for i in range(x0.shape[0]):
        for j in range(x0.shape[1]):
            z[i, j] += bias[j]
            out[i, j] = x0[i, j] * z[i, j] + x[i, j]


@with_signature(matrices="x0 z dout dx0 dz")
@kernel
def cross_layer_gradient(x0: F32, z: F32, dout: F32, dx0: F32, dz: F32, dbias: F32) -> None:
    """Backpropagate through cross_layer(): dx0 += dout * z, dz = dout * x0, dbias = column sums of dz."""
    for j in range(x0.shape[1]):
        dbias[j] = np.float32(0)
    for i in range(x0.shape[0]):
        for j in range(x0.shape[1]):
            dx0[i, j] += dout[i, j] * z[i, j]
            g = dout[i, j] * x0[i, j]
            dz[i, j] = g
            dbias[j] += g
