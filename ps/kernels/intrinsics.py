"""LLVM intrinsics that numba does not expose: prefetch, unchecked array access, SIMD and the GIL.

An intrinsic receives the numba types of its arguments, and returns a signature and a `codegen` function.
That function emits LLVM instructions. Its `args` are the intrinsic's arguments after `typingctx`, in order.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from llvmlite import ir
from numba.core import cgutils as _cgutils
from numba.core import types
from numba.extending import intrinsic as _intrinsic

if TYPE_CHECKING:
    from collections.abc import Callable

    def intrinsic(fn: Callable[..., Any]) -> Callable[..., Any]: ...
else:
    intrinsic = _intrinsic

cgutils: Any = _cgutils  # numba has no type annotations for it


def address_of(context: Any, builder: Any, array_type: Any, array: Any, index: Any) -> Any:
    """Emit a pointer to array[index], without any checks."""
    return builder.gep(context.data_model_manager[array_type].get(builder, array, "data"), [index])


def _emit_prefetch(builder: Any, pointer: Any) -> None:
    i32 = ir.IntType(32)
    prefetch = cgutils.get_or_insert_function(
        builder.module,
        ir.FunctionType(ir.VoidType(), [cgutils.voidptr_t, i32, i32, i32]),
        "llvm.prefetch.p0",
    )
    # Prefetch for reading into L2, which queues three times as many misses as L1. A random gather fills the
    # L1 queue (measured: 37 ns per row instead of 42).
    for_reading = i32(0)
    into_l2 = i32(2)
    as_data = i32(1)
    builder.call(prefetch, [pointer, for_reading, into_l2, as_data])


@intrinsic
def prefetch_line(typingctx: Any, array: Any, index: Any) -> Any:
    """Prefetch the cache line that holds array[index]. This never faults."""
    sig = types.void(array, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        _emit_prefetch(builder, builder.bitcast(pointer, cgutils.voidptr_t))
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def load(typingctx: Any, array: Any, index: Any) -> Any:
    """Read array[index] from a contiguous array. Skipping the negative-index check lets loops vectorize."""
    sig = array.dtype(array, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        return builder.load(pointer, align=array.dtype.bitwidth // 8)

    return sig, codegen


@intrinsic
def store(typingctx: Any, array: Any, index: Any, value: Any) -> Any:
    """Write array[index] in a contiguous array. The index must not be negative."""
    sig = types.void(array, types.int64, array.dtype)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        builder.store(args[2], pointer, align=array.dtype.bitwidth // 8)
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def load_bytes(typingctx: Any, data: Any, index: Any) -> Any:
    """Read a little-endian uint64 from a contiguous uint8 array at any in-bounds offset."""
    sig = types.uint64(data, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        return builder.load(builder.bitcast(pointer, ir.IntType(64).as_pointer()), align=1)

    return sig, codegen


@intrinsic
def folded_product(typingctx: Any, left: Any, right: Any) -> Any:
    """Return the XOR of the high and low halves of the 128-bit product of two uint64 values."""
    sig = types.uint64(types.uint64, types.uint64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        i64, i128 = ir.IntType(64), ir.IntType(128)
        product = builder.mul(builder.zext(args[0], i128), builder.zext(args[1], i128))
        high = builder.trunc(builder.lshr(product, i128(64)), i64)
        return builder.xor(high, builder.trunc(product, i64))

    return sig, codegen


@intrinsic
def match_tags(typingctx: Any, tags: Any, index: Any, tag: Any) -> Any:
    """Return a bit mask of the uint16 values in tags[index:index + 16] (32-byte aligned) that equal `tag`."""
    sig = types.int64(tags, types.int64, types.uint16)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        i16, i32, i64 = ir.IntType(16), ir.IntType(32), ir.IntType(64)
        lanes = ir.VectorType(i16, 16)
        pointer = builder.bitcast(
            address_of(context, builder, signature.args[0], args[0], args[1]), lanes.as_pointer()
        )
        line = builder.load(pointer, align=32)
        first_lane = builder.insert_element(ir.Constant(lanes, ir.Undefined), args[2], i32(0))
        broadcast_mask = ir.Constant(ir.VectorType(i32, 16), [0] * 16)
        wanted = builder.shuffle_vector(
            first_lane, ir.Constant(lanes, ir.Undefined), broadcast_mask
        )
        equal = builder.icmp_unsigned("==", line, wanted)
        return builder.zext(builder.bitcast(equal, i16), i64)

    return sig, codegen


@intrinsic
def lowest_bit(typingctx: Any, mask: Any) -> Any:
    """Return the position of the lowest set bit of a nonzero int64."""
    sig = types.int64(types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        is_undefined_for_zero = ir.IntType(1)(1)
        return builder.cttz(args[0], is_undefined_for_zero)

    return sig, codegen


@intrinsic
def count_bits(typingctx: Any, mask: Any) -> Any:
    """Return the number of set bits in a uint64, as an int64."""
    sig = types.int64(types.uint64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.ctpop(args[0])

    return sig, codegen


@intrinsic
def release_gil_if(typingctx: Any, condition: Any) -> Any:
    """Release the GIL in a gil_kernel if `condition` is true, and return the argument for restore_gil().

    No kernel may call the kernel that does this, and it must neither return nor raise before restore_gil().
    """
    sig = types.voidptr(types.boolean)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        thread = cgutils.alloca_once(builder, cgutils.voidptr_t, zfill=True)
        with builder.if_then(args[0]):
            builder.store(context.get_python_api(builder).save_thread(), thread)
        return builder.load(thread)

    return sig, codegen


@intrinsic
def restore_gil(typingctx: Any, thread: Any) -> Any:
    """Acquire the GIL again, if release_gil_if() has released it."""
    sig = types.void(types.voidptr)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        with builder.if_then(cgutils.is_not_null(builder, args[0])):
            context.get_python_api(builder).restore_thread(args[0])
        return context.get_dummy_value()

    return sig, codegen


def _emit_word_copy(builder: Any, target: Any, source: Any, at: Any, words: int) -> None:
    """Emit one load and one store that copy `words` 32-bit words at offset `at`."""
    lanes = ir.VectorType(ir.FloatType(), words).as_pointer()
    moved = builder.load(builder.bitcast(builder.gep(source, [at]), lanes), align=4)
    builder.store(moved, builder.bitcast(builder.gep(target, [at]), lanes), align=4)


@intrinsic
def copy_16_floats(typingctx: Any, target: Any, target_at: Any, source: Any, source_at: Any) -> Any:
    """Copy 16 floats from source[source_at:] to target[target_at:] with one 64-byte move."""
    sig = types.void(target, types.int64, source, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        source_pointer = address_of(context, builder, signature.args[2], args[2], args[3])
        target_pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        _emit_word_copy(builder, target_pointer, source_pointer, ir.IntType(64)(0), 16)
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def copy_words(
    typingctx: Any, target: Any, target_at: Any, source: Any, source_at: Any, n: Any
) -> Any:
    """Copy n 32-bit words from source[source_at:] to target[target_at:]. The ranges must not partly overlap.

    Up to 16 words take two moves of one size, for the start and the end. A loop's setup would take longer.
    """
    sig = types.void(target, types.int64, source, types.int64, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        i64 = ir.IntType(64)
        count = args[4]
        source_pointer = address_of(context, builder, signature.args[2], args[2], args[3])
        target_pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        move = partial(_emit_word_copy, builder, target_pointer, source_pointer)

        # Use the largest move that fits. The last move ends at word n, and may overlap the one before. For example, 11
        # words take the moves [0, 8) and [3, 11), and 35 words take [0, 16), [16, 32) and [19, 35).
        done = builder.append_basic_block()
        for words in (16, 8, 4, 2, 1):
            with builder.if_then(builder.icmp_signed(">=", count, i64(words))):
                last = builder.sub(count, i64(words))
                if words == 16:
                    with cgutils.for_range_slice(builder, i64(0), last, i64(16)) as (at, _):
                        move(at, words)
                elif words > 1:
                    move(i64(0), words)
                move(last, words)
                builder.branch(done)
        builder.branch(done)
        builder.position_at_end(done)
        return context.get_dummy_value()

    return sig, codegen


def splat(builder: Any, value: Any, lanes: int) -> Any:
    """Broadcast a float to an LLVM vector with `lanes` elements."""
    undefined = ir.Constant(ir.VectorType(ir.FloatType(), lanes), ir.Undefined)
    broadcast_mask = ir.Constant(ir.VectorType(ir.IntType(32), lanes), [0] * lanes)
    first_lane = builder.insert_element(undefined, value, ir.IntType(32)(0))
    return builder.shuffle_vector(first_lane, undefined, broadcast_mask)


@intrinsic
def add_16_floats(
    typingctx: Any, target: Any, target_at: Any, scale: Any, source: Any, source_at: Any
) -> Any:
    """Add `scale` times 16 floats from source[source_at:] to target[target_at:] with SIMD instructions."""
    sig = types.void(target, types.int64, types.float32, source, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        lanes = ir.VectorType(ir.FloatType(), 16)
        target_pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        source_pointer = address_of(context, builder, signature.args[3], args[3], args[4])
        target_pointer = builder.bitcast(target_pointer, lanes.as_pointer())
        source_pointer = builder.bitcast(source_pointer, lanes.as_pointer())
        added = builder.fmul(splat(builder, args[2], 16), builder.load(source_pointer, align=4))
        total = builder.fadd(builder.load(target_pointer, align=4), added)
        builder.store(total, target_pointer, align=4)
        return context.get_dummy_value()

    return sig, codegen


@intrinsic
def add_scaled_sum_16(
    typingctx: Any,
    target: Any,
    target_at: Any,
    scale: Any,
    first: Any,
    first_at: Any,
    second: Any,
    second_at: Any,
) -> Any:
    """Add scale * first + second to `target` with SIMD instructions, for 16 floats from the given offsets."""
    sig = types.void(target, types.int64, types.float32, first, types.int64, second, types.int64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        lanes = ir.VectorType(ir.FloatType(), 16)
        # Each of the three arrays is followed by its offset in `args`.
        target_pointer, first_pointer, second_pointer = [
            builder.bitcast(
                address_of(context, builder, signature.args[at], args[at], args[at + 1]),
                lanes.as_pointer(),
            )
            for at in (0, 3, 5)
        ]
        scaled = builder.fmul(splat(builder, args[2], 16), builder.load(first_pointer, align=4))
        added = builder.fadd(scaled, builder.load(second_pointer, align=4))
        total = builder.fadd(builder.load(target_pointer, align=4), added)
        builder.store(total, target_pointer, align=4)
        return context.get_dummy_value()

    return sig, codegen
