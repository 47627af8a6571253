"""A sigmoid kernel for small arrays that also detects non-finite logits."""

from __future__ import annotations

import math

from trilith.base.arrays import F32
from trilith.base.jit.decorators import gil_kernel, kernel
from trilith.ps.kernels.losses import sigmoid


@kernel
def sigmoids(logits: F32, out: F32) -> bool:
    """Write the sigmoid of each logit to `out` (float32[n]), and return whether all logits are finite."""
    finite = True
    for i in range(len(logits)):
        finite &= math.isfinite(logits[i])
        out[i] = sigmoid(logits[i])
    return finite


@gil_kernel
def sigmoids_small(logits: F32, out: F32) -> bool:
    """Run sigmoids() without releasing the GIL, which is faster for small inputs."""
    return sigmoids(logits, out)
