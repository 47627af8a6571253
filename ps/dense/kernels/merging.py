"""Kernels that merge one push into a dense variable's `words`: its weights, followed by its optimizer state.

Each replaces several NumPy calls, which cost more than the arithmetic of a small variable.
"""

import numpy as np

from trilith.base.arrays import F32
from trilith.base.jit.decorators import kernel


@kernel
def open_step(words: F32, before: F32, total: F32, grad: F32, weight: np.float32) -> None:
    """Save `words` in `before`, and start the `total` of a step's weighted gradients with `grad`."""
    for i in range(len(words)):
        before[i] = words[i]
    for i in range(len(total)):
        total[i] = grad[i] * weight


@kernel
def reopen_step(
    words: F32,
    before: F32,
    total: F32,
    grad: F32,
    weight: np.float32,
    divisor: np.float32,
    mean: F32,
) -> None:
    """Restore `words` from `before`, add the weighted `grad` to `total`, and write total / divisor to `mean`."""
    for i in range(len(words)):
        words[i] = before[i]
    for i in range(len(total)):
        total[i] += grad[i] * weight
        mean[i] = total[i] / divisor


@kernel
def merge_trained_copy(words: F32, update: F32) -> None:
    """Set each word to offset + retention * word. `update` holds all offsets, and then all retentions."""
    retentions = update[len(words) :]
    for i in range(len(words)):
        words[i] = update[i] + retentions[i] * words[i]
