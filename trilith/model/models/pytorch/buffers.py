"""Store a module's persistent buffers in dense variables, which hold only finite float32 numbers.

A buffer's variable is a marker, followed by the flat values. It is a running mean, whose count is the marker.
A push from training therefore replaces the values, and sets the marker to 1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.model import DenseShape
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import DTypeLike, NDArray

    from trilith.base.arrays import F32

# The suffix of a second variable, with the bytes of a buffer that float32 cannot hold. No name in a module has "..".
BYTES = "..bytes"

# Earlier releases stored no values until training changed them.
_MISSING = 0
# The markers of initial values are negative, because a running mean then ignores the previous values.
_INITIAL = -1
_INITIAL_WITH_INFINITY = -2
_INITIAL_IN_BYTES = -3

# This number stands for infinity. The largest float32 would not do, because masks use it too.
_INFINITY = np.float32(3.39e38)
# float32 rounds integers above 2**24. With this margin, another draw of random ones still needs its bytes.
_LARGE_INTEGER = 1 << 20


def buffer_shape(size: int, initial: F32 | None = None) -> DenseShape:
    """Return the shape of a dense variable of `size` numbers that keeps the latest push."""
    return DenseShape((size,), optimizer=RunningMean(group=size, horizon=1.0), initial=initial)


def needs_bytes(values: NDArray[Any]) -> bool:
    """Return whether a buffer needs a second variable to keep its values exactly."""
    if values.dtype.kind in "iu":
        return max(-int(values.min()), int(values.max())) > _LARGE_INTEGER
    return values.dtype.kind == "c"


def encode_buffer(name: str, values: NDArray[Any]) -> dict[str, F32]:
    """Return the one or two dense variables that store a buffer's initial values."""
    variables = {}
    flat = values.real.astype(np.float32).ravel()

    marker = _INITIAL
    if needs_bytes(values):
        marker = _INITIAL_IN_BYTES
        variables[name + BYTES] = values.ravel().view(np.uint8).astype(np.float32)
    elif np.isinf(flat).any():
        marker = _INITIAL_WITH_INFINITY
        flat = np.where(np.isinf(flat), np.sign(flat) * _INFINITY, flat)

    if np.isnan(flat).any():  # a placeholder, which training must replace
        marker = _MISSING
        flat = np.zeros_like(flat)
    return {name: np.append(np.float32(marker), flat), **variables}


def has_values(variable: F32) -> bool:
    """Return whether a buffer's dense variable holds its values."""
    return bool(variable[0] != _MISSING)


def decode_buffer(name: str, dense: Mapping[str, F32], dtype: DTypeLike) -> NDArray[Any]:
    """Return a flat copy of the stored values of a buffer that has_values()."""
    marker = dense[name][0]
    flat = dense[name][1:]

    if marker == _INITIAL_IN_BYTES:
        return dense[name + BYTES].astype(np.uint8).view(dtype)
    if marker == _INITIAL_WITH_INFINITY:
        flat = np.where(abs(flat) == _INFINITY, np.copysign(np.inf, flat), flat)
    return flat.astype(dtype)
