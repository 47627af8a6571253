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
# Optimizer state and label statistics have such sums of squares. Merging larger ones into a variable could overflow too.
_SQUARES_LIMIT = 1e37
# A retention is a share. A larger one would multiply the stored values at every push, until they overflow.
_RETENTION_LIMIT = 1.0
_LIMIT_BITS = {
    limit: int(np.float32(limit).view(np.int32))
    for limit in (GRADIENT_LIMIT, _SQUARES_LIMIT, _RETENTION_LIMIT)
}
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


def _exceeds_limit(values: F32, limit: float = GRADIENT_LIMIT) -> bool:
    flat = as_kernel_input(np.asarray(values, _FLOAT32).ravel())
    # Without the sign, float32 bit patterns sort like their magnitudes, and infinity and NaN sort last.
    return bool(largest_magnitude(flat.view(_INT32)) > _LIMIT_BITS[limit])


def check_row_values(key: str, gradients: RowGradients) -> None:
    """Apply check_gradient() to the gradients under one key of a push, and check their retentions.

    Projections need no check, because delay compensation limits its factor, and ignores one that is NaN.
    """
    if _exceeds_limit(gradients.grads):
        raise NonFiniteGradientError(f"table {key.removesuffix(WITH_STATE)!r}", GRADIENT_LIMIT)
    if gradients.projections is not None and key.endswith(WITH_STATE):
        _check_retentions(key, gradients.projections)


def _check_retentions(key: str, retentions: F32) -> None:
    if _exceeds_limit(retentions, _RETENTION_LIMIT):
        where = f"the retentions of {key.removesuffix(WITH_STATE)!r}"
        raise NonFiniteGradientError(where, _RETENTION_LIMIT)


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
        has_state = key.endswith(WITH_STATE)
        has_squares = has_state or key.startswith("labels.")
        if not has_squares or _exceeds_limit(grad, _SQUARES_LIMIT):
            check_gradient(f"dense variable {key.removesuffix(WITH_STATE)!r}", grad)
        if has_state:
            _check_retentions(key, grad[1:])  # the first row has the offsets
