"""Initialize optimizer state for rows that already have weights, such as after an optimizer change."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.kernels.dense import init_variable
from trilith.ps.optimizers.ftrl import FtrlProximal, GroupLassoFtrl
from trilith.ps.optimizers.initializers import Initializer

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.optimizers.spec import Optimizer


def initial_state(optimizer: Optimizer, weights: F32, *, are_trained: bool = False) -> F32:
    """Return the initial optimizer state, float32[n, state_width], for weights, float32[n, width].

    FTRL computes its weights from its state, so its state is set to reproduce the given weights.
    are_trained: Also offset its penalties, which would otherwise shrink the weights at their first step.
    """
    # Every row starts with the state that the kernel gives a row of zeros.
    width = weights.shape[1]
    words = np.zeros(width + optimizer.state_width(width), np.float32)
    init_variable(
        np.int64(Initializer().code),
        np.int64(optimizer.kind),
        words,
        np.int64(width),
        optimizer.hyperparameters(),
        np.float32(0.0),  # zeros need no scale, seed or key
        np.uint64(0),
        np.uint64(0),
    )
    state: F32 = np.tile(words[width:], (len(weights), 1))

    # FTRL's state starts with z. Before any gradient, w = -(z - l1 sign(z)) / (beta / alpha + l2), and z has the sign
    # of -w. So z = -w beta / alpha - (l2 w + l1 sign(w)), where the last term offsets the penalties.
    if isinstance(optimizer, FtrlProximal):
        state[:, :width] = weights * -np.float32(optimizer.beta / optimizer.alpha)
        if are_trained:
            state[:, :width] -= optimizer.l2 * weights + optimizer.l1 * np.sign(weights)
    if are_trained and isinstance(optimizer, GroupLassoFtrl):
        # The group penalty shortens the row's z by group_l21 * sqrt(width), so lengthen z by as much.
        norms = np.linalg.norm(weights, axis=1, keepdims=True).clip(min=1e-18)
        state[:, :width] -= optimizer.group_l21 * width**0.5 * weights / norms
    return state
