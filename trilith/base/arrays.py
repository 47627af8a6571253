"""Type aliases for NumPy arrays, and the preparation of arrays for kernels."""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import numpy.typing as npt

U8 = npt.NDArray[np.uint8]
U16 = npt.NDArray[np.uint16]
U32 = npt.NDArray[np.uint32]
U64 = npt.NDArray[np.uint64]
I32 = npt.NDArray[np.int32]
I64 = npt.NDArray[np.int64]
F32 = npt.NDArray[np.float32]
F64 = npt.NDArray[np.float64]
Bool = npt.NDArray[np.bool_]

# An integer in a kernel. Numba treats these two types as one, but the type checker does not.
Int = int | np.int64


def as_kernel_input[Array: npt.NDArray[Any]](array: Array) -> Array:
    """Prepare an array for kernels that only read it, copying it if it is strided or unaligned.

    Numba compiles each kernel again for strided, unaligned and read-only arrays. A read-only array is
    therefore passed as a writable alias of the same memory, which keeps the original alive.
    """
    if not array.flags.carray:
        array = cast("Array", np.require(array, requirements=("C", "A")))
        if not array.flags.writeable:
            return cast("Array", np.asarray(_WritableAlias(array)))
    return array


class _WritableAlias:
    """A wrapper that exposes a read-only array's memory as writable, and keeps the array alive."""

    __slots__ = ("__array_interface__", "_owner")

    def __init__(self, array: npt.NDArray[Any]) -> None:
        self._owner = array
        address, _ = array.__array_interface__["data"]
        self.__array_interface__ = {**array.__array_interface__, "data": (address, False)}
