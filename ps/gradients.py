"""Validate gradients before they are applied."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import NonFiniteGradientError
from trilith.ps.device_array import DeviceArray
from trilith.ps.kernels.magnitude import largest_magnitude
from trilith.ps.messages import WITH_STATE, RowGradients

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32

# Sums of squares of larger values could overflow float32 (ps.kernels.optimize).
GRADIENT_LIMIT = 1e15
_LIMIT_BITS = int(np.float32(GRADIENT_LIMIT).view(np.int32))


def check_gradient(where: str, grads: F32 | DeviceArray) -> None:
    """Raise NonFiniteGradientError if any gradient is NaN, infinite or above 1e15 in magnitude."""
    if isinstance(grads, DeviceArray):
        if not grads.largest_magnitude() <= GRADIENT_LIMIT:  # NaN fails the comparison too
            raise NonFiniteGradientError(where, GRADIENT_LIMIT)
        return

    flat = as_kernel_input(np.asarray(grads, np.float32).ravel())
    # Without the sign, float32 bit patterns sort like their magnitudes, and infinity and NaN sort last.
    if largest_magnitude(flat.view(np.int32)) > _LIMIT_BITS:
        raise NonFiniteGradientError(where, GRADIENT_LIMIT)


def check_push(rows: Mapping[str, RowGradients], dense: Mapping[str, F32]) -> None:
    """Raise NonFiniteGradientError if a shard would reject these updates."""
    for key, gradients in rows.items():
        check_gradient(f"table {key.removesuffix(WITH_STATE)!r}", gradients.grads)
    for key, grad in dense.items():
        # Optimizer state and label statistics have sums of squares, so they only need to be finite.
        has_squares = key.endswith(WITH_STATE) or key.startswith("labels.")
        if not (has_squares and np.isfinite(grad).all()):
            check_gradient(f"dense variable {key.removesuffix(WITH_STATE)!r}", grad)
