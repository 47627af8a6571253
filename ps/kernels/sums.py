"""Sums of squares and of scaled vectors, computed in a fixed order that vectorizes."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import add_16_floats, load, store
from trilith.ps.kernels.lanes import LANES, broadcast, load_lanes, sum_lanes

_ZERO = np.float32(0.0)


@inlined
def sum_of_squares(values: np.ndarray, at: Int, width: Int) -> np.float32:
    """Return the sum of squares of values[at:at + width], accumulated in eight lanes."""
    # For the default embedding size, setting up the loops would take most of the time.
    if width == 2 * LANES:
        low, high = load_lanes(values, at), load_lanes(values, at + LANES)
        return np.float32(sum_lanes(low * low + high * high))
    squares = broadcast(_ZERO)
    whole = width - width % LANES
    for i in range(0, whole, LANES):
        lanes = load_lanes(values, at + i)
        squares = squares + lanes * lanes
    total: np.float32 = sum_lanes(squares)
    for i in range(whole, width):
        total += load(values, at + i) * load(values, at + i)
    return total


@inlined
def add_scaled(
    target: F32, target_at: Int, scale: np.float32, source: F32, source_at: Int, n: Int
) -> None:
    """Add `scale` times n floats from source[source_at:] to target[target_at:] in place."""
    if n == 16:  # as in sum_of_squares()
        add_16_floats(target, target_at, scale, source, source_at)
        return
    done = np.int64(0)
    while done + 16 <= n:
        add_16_floats(target, target_at + done, scale, source, source_at + done)
        done += 16
    while done < n:
        moved = load(target, target_at + done) + scale * load(source, source_at + done)
        store(target, target_at + done, moved)
        done += 1
