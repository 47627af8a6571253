"""An 8-float SIMD type for vectors too short for LLVM's auto-vectorizer, which takes 32 floats at a time.

`+`, `-` and `*` are elementwise and round as float32, so results match a scalar loop bit for bit.
Benchmark: benchmarks.train, fm_example_vs_vw.
"""

from __future__ import annotations

import operator
from typing import Any

import numpy as np
from llvmlite import ir
from numba import extending as _extending
from numba.core import types

from trilith.ps.kernels.intrinsics import address_of, intrinsic, splat

LANES = 8
# The default embedding size. A kernel passes it to a helper as a constant, so that LLVM unrolls the helper's loops.
USUAL_DIM = np.int64(16)

_VECTOR = ir.VectorType(ir.FloatType(), LANES)
# numba has no type annotations for these modules.
extending: Any = _extending
_types: Any = types


class _LanesType(_types.Type):  # type: ignore[misc]
    """The numba type of a vector of LANES floats."""


_lanes = _LanesType("lanes")


@extending.register_model(_LanesType)
class _LanesModel(extending.models.PrimitiveModel):  # type: ignore[misc]
    def __init__(self, manager: Any, kind: Any) -> None:
        super().__init__(manager, kind, _VECTOR)


@intrinsic
def load_lanes(typingctx: Any, array: Any, index: Any) -> Any:
    """Load array[index:index + LANES] from a contiguous float32 array."""

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        return builder.load(builder.bitcast(pointer, _VECTOR.as_pointer()), align=4)

    return _lanes(array, types.int64), codegen


@intrinsic
def store_lanes(typingctx: Any, array: Any, index: Any, lanes: Any) -> Any:
    """Store a SIMD vector in array[index:index + LANES]."""

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        builder.store(args[2], builder.bitcast(pointer, _VECTOR.as_pointer()), align=4)
        return context.get_dummy_value()

    return types.void(array, types.int64, _lanes), codegen


@intrinsic
def broadcast(typingctx: Any, value: Any) -> Any:
    """Broadcast a float to all lanes of a SIMD vector."""
    return _lanes(types.float32), lambda _context, builder, _, args: splat(builder, args[0], LANES)


@intrinsic
def extract_lane(typingctx: Any, lanes: Any, index: Any) -> Any:
    """Extract one float from a SIMD vector."""
    signature = types.float32(_lanes, types.int64)
    return signature, lambda _context, builder, _, args: builder.extract_element(*args)


@intrinsic
def sum_lanes(typingctx: Any, lanes: Any) -> Any:
    """Return the sum of a SIMD vector, by adding its two halves until one float is left."""

    def codegen(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        total = args[0]
        i32 = ir.IntType(32)
        # Each round adds lane `lane ^ half` to every lane. After three rounds, all lanes hold the sum.
        for half in (4, 2, 1):
            swap = ir.Constant(ir.VectorType(i32, LANES), [lane ^ half for lane in range(LANES)])
            total = builder.fadd(total, builder.shuffle_vector(total, total, swap))
        return builder.extract_element(total, i32(0))

    return types.float32(_lanes), codegen


def _define_lane_operator(operation: Any, instruction: str) -> None:
    """Make numba compile a Python operator on two SIMD vectors to this LLVM instruction."""

    @extending.type_callable(operation)  # type: ignore[untyped-decorator]
    def _infer_type(_context: Any) -> Any:
        return lambda left, right: _lanes if left == right == _lanes else None

    @extending.lower_builtin(operation, _LanesType, _LanesType)  # type: ignore[untyped-decorator]
    def _lower_operator(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return getattr(builder, instruction)(*args)


_define_lane_operator(operator.add, "fadd")
_define_lane_operator(operator.sub, "fsub")
_define_lane_operator(operator.mul, "fmul")
