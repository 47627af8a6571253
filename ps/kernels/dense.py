"""Kernels that initialize and update a dense variable by treating it as one wide row."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.optimize import apply_gradient, init_state

_START = np.int64(0)
_NONE = np.int64(0)


@kernel
def init_variable(
    initializer: Int,
    kind: Int,
    words: F32,
    width: Int,
    hyper: F32,
    scale: np.float32,
    seed: np.uint64,
    key: np.uint64,
) -> None:
    """Write the initial weights to words[:width], followed by the initial optimizer state."""
    init_weights(initializer, words, _START, width, _NONE, scale, seed, key)
    init_state(kind, words, _START, width, width, hyper, _START)


@kernel
def step_dense_variable(kind: Int, words: F32, width: Int, grads: F32, hyper: F32) -> None:
    """Apply one optimizer step to a dense variable, given its gradient (float32[width])."""
    apply_gradient(kind, words, _START, width, width, grads, _START, hyper, _START, 1)
