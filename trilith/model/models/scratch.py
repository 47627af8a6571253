"""Model state between passes: reusable scratch memory, and the activations saved for backward()."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.errors import BackwardBeforeForwardError

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs

_LINE_BYTES = 64
_FLOAT_BYTES = 4


class Scratch:
    """Named, uninitialized float32 buffers that grow to the largest requested size.

    Buffers are cache-line aligned, because vectors that straddle two lines take twice as long to sum.
    """

    def __init__(self) -> None:
        self._buffers: dict[str, F32] = {}

    def matrix(self, name: str, rows: int, columns: int) -> F32:
        """Return a C-contiguous float32[rows, columns] buffer. The same name reuses the same memory."""
        need = rows * columns
        buffer = self._buffers.get(name)
        if buffer is None or len(buffer) < need:
            buffer = self._buffers[name] = aligned_empty(need)
        return buffer[:need].reshape(rows, columns)


def aligned_empty(floats: int) -> F32:
    """Allocate an uninitialized, cache-line aligned array of `floats` float32 values."""
    memory = np.empty(floats + _LINE_BYTES // _FLOAT_BYTES, np.float32)
    begin = -memory.ctypes.data % _LINE_BYTES // _FLOAT_BYTES
    return memory[begin : begin + floats]


class SavedForward[T]:
    """The inputs and activations of the last forward pass, saved for the backward pass."""

    def __init__(self) -> None:
        self._saved: tuple[Inputs, T] | None = None

    def put(self, inputs: Inputs, computed: T) -> None:
        """Save the inputs and activations of a forward pass, replacing any earlier ones."""
        self._saved = (inputs, computed)

    def take(self) -> tuple[Inputs, T]:
        """Return and clear the saved forward pass. Raises BackwardBeforeForwardError if there is none."""
        if self._saved is None:
            raise BackwardBeforeForwardError
        kept = self._saved
        self._saved = None
        return kept
