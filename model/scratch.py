"""What a model keeps from pass to pass: memory that it uses again, and what forward leaves for backward."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

import numpy as np

from trilith.model.errors import BackwardBeforeForwardError

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs

T = TypeVar("T")


_LINE_BYTES = 64
_FLOAT_BYTES = 4


class Scratch:
    """Named float32 buffers that grow to the largest requested size; contents are undefined.

    They begin with a cache line: vectors that straddle two take twice as long to add up.
    """

    def __init__(self) -> None:
        self._buffers: dict[str, F32] = {}

    def matrix(self, name: str, rows: int, columns: int) -> F32:
        """A C-contiguous float32[rows, columns]; the same name gives the same memory."""
        need = rows * columns
        buffer = self._buffers.get(name)
        if buffer is None or len(buffer) < need:
            buffer = self._buffers[name] = aligned(need)
        return buffer[:need].reshape(rows, columns)


def aligned(floats: int) -> F32:
    """Memory for so many floats that begins with a cache line; its contents are undefined."""
    memory = np.empty(floats + _LINE_BYTES // _FLOAT_BYTES, np.float32)
    begin = -memory.ctypes.data % _LINE_BYTES // _FLOAT_BYTES
    return memory[begin : begin + floats]


class Pending(Generic[T]):
    """The inputs of the last forward pass and what it computed, until backward takes them."""

    def __init__(self) -> None:
        self._kept: tuple[Inputs, T] | None = None

    def put(self, inputs: Inputs, computed: T) -> None:
        """Keep inputs and results in place of earlier ones."""
        self._kept = (inputs, computed)

    def take(self) -> tuple[Inputs, T]:
        """Return them and forget them. Raises BackwardBeforeForwardError if there are none."""
        if self._kept is None:
            raise BackwardBeforeForwardError
        kept, self._kept = self._kept, None
        return kept
