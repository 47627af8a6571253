"""The logistic function of few logits, of which each may be no number."""

from __future__ import annotations

import math

from trilith.base.arrays import F32
from trilith.base.jit.decorators import brief_kernel, kernel
from trilith.ps.kernels.losses import sigmoid


@kernel
def sigmoids(logits: F32, out: F32) -> bool:
    """out[i] = 1 / (1 + exp(-logits[i])), float32[n]; False: a logit is not finite."""
    finite = True
    for i in range(len(logits)):
        finite &= math.isfinite(logits[i])
        out[i] = sigmoid(logits[i])
    return finite


@brief_kernel
def sigmoids_of_few(logits: F32, out: F32) -> bool:
    """sigmoids() of no more than BRIEF logits."""
    return sigmoids(logits, out)
