"""Validate gradients before they are applied, and weights before they are saved or served."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import NonFiniteGradientError, NonFiniteWeightsError
from trilith.ps.kernels.magnitude import largest_magnitude
from trilith.ps.messages import WITH_STATE, RowGradients
from trilith.ps.table.arrays import for_kernel

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.ps.block.block import Block
    from trilith.ps.shard_spec import ShardSpec

# Sums of squares of larger values could overflow float32 (ps.kernels.optimize).
GRADIENT_LIMIT = 1e15
_LIMIT_BITS = int(np.float32(GRADIENT_LIMIT).view(np.int32))


def check_gradient(where: str, grads: F32) -> None:
    """Raise NonFiniteGradientError if any gradient is NaN, infinite or above 1e15 in magnitude."""
    flat = for_kernel(np.asarray(grads, np.float32).ravel())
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


def check_weights(spec: ShardSpec, block: Block) -> Block:
    """Return a shard's block. Raises NonFiniteWeightsError if a trained weight is NaN or infinite."""
    trained = {one.name for one in spec.tables if not one.is_state}
    found = [(name, one.weights) for name, one in block.tables.items() if name in trained]
    for name, weights in found + [(name, one.weights) for name, one in block.dense.items()]:
        if not np.isfinite(weights).all():
            raise NonFiniteWeightsError(
                f"training diverged: {name!r} has NaN or infinite weights, so the model cannot be saved "
                "or served; lower the learning rate or scale the inputs, and train again"
            )
    return block
