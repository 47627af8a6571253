"""Validate gradients before they are applied."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import NonFiniteGradientError
from trilith.ps.kernels.magnitude import largest_magnitude
from trilith.ps.table.arrays import for_kernel

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# Sums of squares of larger values could overflow float32 (ps.kernels.optimize).
GRADIENT_LIMIT = 1e15
_LIMIT_BITS = int(np.float32(GRADIENT_LIMIT).view(np.int32))


def check_gradient(where: str, grads: F32) -> None:
    """Raise NonFiniteGradientError if any gradient is NaN, infinite or above 1e15 in magnitude."""
    flat = for_kernel(np.ascontiguousarray(grads, np.float32)).reshape(-1)
    if largest_magnitude(flat.view(np.int32)) > _LIMIT_BITS:
        raise NonFiniteGradientError(where, GRADIENT_LIMIT)
