"""The ways to pool a list's embeddings, as the codes that kernels take."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined

SUM, MEAN, SQRTN, ATTENTION = range(4)
POOLING_CODES = {None: SUM, "sum": SUM, "mean": MEAN, "sqrtn": SQRTN, "attention": ATTENTION}


@inlined
def pooling_weight(code: Int, length: Int) -> np.float32:
    """Return the weight of each ID in a list of this length."""
    if code == SUM or length == 0:
        return np.float32(1)
    return np.float32(1 / (length if code == MEAN else math.sqrt(length)))
