"""Validate the values of gradients and state updates before they are applied."""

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
    from trilith.ps.merge_rules import SummedFloats

# Sums of squares of larger values could overflow float32 (ps.kernels.optimize).
GRADIENT_LIMIT = 1e15
_LIMIT_BITS = int(np.float32(GRADIENT_LIMIT).view(np.int32))
# NumPy would convert a scalar type to a dtype at every use.
_FLOAT32 = np.dtype(np.float32)
_INT32 = np.dtype(np.int32)


def check_gradient(where: str, grads: F32 | DeviceArray) -> None:
    """Raise NonFiniteGradientError if any gradient is NaN, infinite or above 1e15 in magnitude."""
    if isinstance(grads, DeviceArray):
        is_invalid = not grads.largest_magnitude() <= GRADIENT_LIMIT  # NaN fails the comparison too
    else:
        is_invalid = _exceeds_limit(grads)
    if is_invalid:
        raise NonFiniteGradientError(where, GRADIENT_LIMIT)


def _exceeds_limit(values: F32) -> bool:
    flat = as_kernel_input(np.asarray(values, _FLOAT32).ravel())
    # Without the sign, float32 bit patterns sort like their magnitudes, and infinity and NaN sort last.
    return bool(largest_magnitude(flat.view(_INT32)) > _LIMIT_BITS)


def check_row_values(key: str, gradients: RowGradients) -> None:
    """Apply check_gradient() to the gradients under one key of a push, and to their retentions.

    Projections need no check, because delay compensation limits its factor, and ignores one that is NaN.
    """
    is_invalid = _exceeds_limit(gradients.grads)
    retentions = gradients.projections
    if retentions is not None and key.endswith(WITH_STATE):
        is_invalid |= _exceeds_limit(retentions)
    if is_invalid:
        raise NonFiniteGradientError(f"table {key.removesuffix(WITH_STATE)!r}", GRADIENT_LIMIT)


def check_summed_floats(table: str, updates: F32, floats: SummedFloats) -> None:
    """Raise NonFiniteGradientError if a state update would add NaN or infinity to a row, which would keep it forever."""
    words = updates.ravel()[floats.first :: floats.step].ravel()
    if largest_magnitude(as_kernel_input(words).view(_INT32)) > floats.largest_bits:
        raise NonFiniteGradientError(f"state table {table!r}", GRADIENT_LIMIT)


def check_push(rows: Mapping[str, RowGradients], dense: Mapping[str, F32]) -> None:
    """Raise NonFiniteGradientError if a shard would reject these updates."""
    for key, gradients in rows.items():
        check_row_values(key, gradients)
    for key, grad in dense.items():
        # Optimizer state and label statistics have sums of squares, so they only need to be finite.
        has_squares = key.endswith(WITH_STATE) or key.startswith("labels.")
        if not (has_squares and np.isfinite(grad).all()):
            check_gradient(f"dense variable {key.removesuffix(WITH_STATE)!r}", grad)
