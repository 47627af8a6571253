"""LLVM intrinsics for rows in shared memory: atomic loads and stores, memory fences and SIMD index search.

On x86, the atomic accesses are plain moves that only stop the compiler from reordering other accesses. On
other CPUs, they also emit the memory barriers that lock-free reads need.
"""

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba.core import types

from trilith.ps.kernels.intrinsics import address_of, intrinsic

_WORD_BYTES = 8
_PLACES = 8


@intrinsic
def load_acquire(typingctx: Any, array: Any, index: Any) -> Any:
    """Atomically load the 64-bit array[index] with acquire ordering."""
    sig = array.dtype(array, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        return builder.load_atomic(pointer, "acquire", _WORD_BYTES)

    return sig, codegen


@intrinsic
def store_release(typingctx: Any, array: Any, index: Any, value: Any) -> Any:
    """Atomically store a 64-bit value in array[index] with release ordering."""
    sig = types.void(array, types.int64, array.dtype)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        builder.store_atomic(args[2], pointer, "release", _WORD_BYTES)
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def fence_acquire(typingctx: Any) -> Any:
    """Complete all earlier loads before any later load or store."""
    sig = types.void()

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        builder.fence("acquire")
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def fence_release(typingctx: Any) -> Any:
    """Complete all earlier loads and stores before any later store."""
    sig = types.void()

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        builder.fence("release")
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def match_entries(typingctx: Any, entries: Any, index: Any, mask: Any, wanted: Any) -> Any:
    """Compare 8 entries. Set result bit k if entry k & mask == wanted, and bit 8 + k if entry k is 0.

    `index` is the first entry's offset and must be a multiple of 8. The array must be aligned to 64 bytes.
    """
    sig = types.int64(entries, types.int64, types.uint64, types.uint64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        i8 = ir.IntType(8)
        i32 = ir.IntType(32)
        i64 = ir.IntType(64)
        lanes = ir.VectorType(i64, _PLACES)
        all_from_lane_0 = ir.Constant(ir.VectorType(i32, _PLACES), [0] * _PLACES)
        undefined = ir.Constant(lanes, ir.Undefined)
        pointer = builder.bitcast(
            address_of(context, builder, signature.args[0], args[0], args[1]), lanes.as_pointer()
        )
        line = builder.load(pointer, align=64)

        def broadcast(value: Any) -> Any:
            first_lane = builder.insert_element(undefined, value, i32(0))
            return builder.shuffle_vector(first_lane, undefined, all_from_lane_0)

        def to_bitmask(lanes_equal: Any) -> Any:
            return builder.zext(builder.bitcast(lanes_equal, i8), i64)

        equal = builder.icmp_unsigned(
            "==", builder.and_(line, broadcast(args[2])), broadcast(args[3])
        )
        empty = builder.icmp_unsigned("==", line, ir.Constant(lanes, [0] * _PLACES))
        return builder.or_(to_bitmask(equal), builder.shl(to_bitmask(empty), i64(_PLACES)))

    return sig, codegen


@intrinsic
def bits_to_float(typingctx: Any, bits: Any) -> Any:
    """Reinterpret a uint32 as a float32."""
    sig = types.float32(types.uint32)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.bitcast(args[0], ir.FloatType())

    return sig, codegen
