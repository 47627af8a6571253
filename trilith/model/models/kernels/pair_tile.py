"""Intrinsics that pack pairs of bfloat16 values, and compute one tile of a matrix product from them (docs/design/models.md#bfloat16).

The tile exists twice in a kernel, whatever the kernel's target CPU. One form uses the AVX-512 instruction
VDPBF16PS, and the other emulates that instruction exactly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from llvmlite import binding as llvm
from llvmlite import ir
from numba.core import types

from trilith.base.jit.llvmlite_private import set_target_features
from trilith.ps.kernels.intrinsics import address_of, cgutils, intrinsic, splat

if TYPE_CHECKING:
    from collections.abc import Callable

# The shape of a tile. Its 16 accumulators hide the latency of the instruction.
ROWS, COLUMNS = 8, 32
LANES = 16
_INT, _FLOAT = ir.IntType(64), ir.FloatType()
_FLOATS, _WORDS = ir.VectorType(_FLOAT, LANES), ir.VectorType(ir.IntType(32), LANES)
# Bit masks of a float32, as signed integers. Its high half is a bfloat16.
_SIGN, _EXPONENT, _HIGH_HALF = -(1 << 31), 0x7F80_0000, -(1 << 16)
_FEATURES = "+avx512f,+avx512bw,+avx512bf16"


def _native_dot(builder: Any, sums: Any, left: Any, right: Any) -> Any:
    # LLVM also accepts the pairs of bfloat16 values as integers.
    function_type = ir.FunctionType(_FLOATS, [_FLOATS, _WORDS, _WORDS])
    dot = cgutils.get_or_insert_function(
        builder.module, function_type, "llvm.x86.avx512bf16.dpbf16ps.512"
    )
    return builder.call(dot, [sums, left, right])


def _emulated_dot(builder: Any, sums: Any, left: Any, right: Any) -> Any:
    """Add the products of the high halves, and then those of the low halves. Subnormal numbers become zero."""
    function_type = ir.FunctionType(_FLOATS, [_FLOATS] * 3)
    fma = cgutils.get_or_insert_function(builder.module, function_type, f"llvm.fma.v{LANES}f32")

    def flush_subnormals(words: Any) -> Any:
        is_tiny = builder.icmp_unsigned("==", builder.and_(words, _WORDS(_EXPONENT)), _WORDS(0))
        zero = builder.and_(words, _WORDS(_SIGN))
        return builder.bitcast(builder.select(is_tiny, zero, words), _FLOATS)

    # Masking turns a word's high half into a float32, and shifting does so for its low half.
    for extract_half, operand in ((builder.and_, _HIGH_HALF), (builder.shl, 16)):
        factors = [
            flush_subnormals(extract_half(words, _WORDS(operand))) for words in (left, right)
        ]
        sums = flush_subnormals(builder.bitcast(builder.call(fma, [*factors, sums]), _WORDS))
    return sums


def tile_function(module: Any, *, is_native: bool) -> Any:
    """Return the LLVM function of a tile in `module`. Its arguments are those of multiply_tile(), as pointers."""
    pointer = _FLOAT.as_pointer()
    dot = _native_dot if is_native else _emulated_dot
    arguments = [pointer, _INT, _INT, pointer, _INT, pointer, pointer, _INT, _INT]
    kind = ir.FunctionType(ir.VoidType(), arguments)
    function = cgutils.get_or_insert_function(module, kind, f"tile{dot.__name__}")
    if function.is_declaration:
        function.linkage = "internal"
        if is_native:
            set_target_features(function, _FEATURES)
        _define_tile(function, dot)
    return function


def _define_tile(function: Any, dot: Callable[..., Any]) -> None:
    """Emit the body of a tile's function. The Python loops are unrolled, and only the loop over `depth` remains."""
    left, row_step, depth_step, panel, depth, start, out, width, adds = function.args
    builder = ir.IRBuilder(function.append_basic_block())

    def vector_pointer(matrix: Any, row: Any, width: Any, column: int) -> Any:
        at = builder.add(builder.mul(row, width), _INT(column))
        return builder.bitcast(builder.gep(matrix, [at]), _FLOATS.as_pointer())

    # Each accumulator holds LANES columns of one row. It begins at zero, or at `start`.
    cells = [(i, j) for i in range(ROWS) for j in range(0, COLUMNS, LANES)]
    sums = {cell: cgutils.alloca_once_value(builder, _FLOATS(0.0)) for cell in cells}
    with builder.if_then(cgutils.is_true(builder, adds)):
        for i, j in cells:
            builder.store(
                builder.load(vector_pointer(start, _INT(i), width, j), align=4), sums[i, j]
            )

    with cgutils.for_range(builder, depth) as loop:
        line = builder.gep(left, [builder.mul(loop.index, depth_step)])
        for i, j in cells:
            left_pair = builder.load(builder.gep(line, [builder.mul(_INT(i), row_step)]))
            panel_pairs = builder.load(vector_pointer(panel, loop.index, _INT(COLUMNS), j), align=4)
            words = [
                builder.bitcast(operand, _WORDS)
                for operand in (splat(builder, left_pair, LANES), panel_pairs)
            ]
            builder.store(dot(builder, builder.load(sums[i, j]), *words), sums[i, j])

    for i, j in cells:
        builder.store(builder.load(sums[i, j]), vector_pointer(out, _INT(i), width, j), align=4)
    builder.ret_void()


@intrinsic
def multiply_tile(
    typingctx: Any,
    is_native: Any,
    left: Any,
    row_step: Any,
    depth_step: Any,
    panel: Any,
    depth: Any,
    start: Any,
    out: Any,
    width: Any,
    adds: Any,
) -> Any:
    """Set out[i, j] to the sum of left[i * row_step + d * depth_step] . panel[d, j] over d < depth.

    left and panel ([depth, COLUMNS]) hold the words of pack_pairs(). Unless `adds` is 0, the sum begins at
    start[i, j]. The rows of `start` and `out` are `width` apart.
    """

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        operands = list(args)
        for position in (1, 4, 6, 7):  # left, panel, start and out become pointers
            operands[position] = address_of(
                context, builder, signature.args[position], args[position], _INT(0)
            )

        # Branch on is_native at run time. On other architectures, both branches emulate the instruction.
        is_x86 = llvm.get_process_triple().startswith("x86_64")
        with builder.if_else(args[0]) as branches:
            for branch, has_instruction in zip(branches, (is_x86, False), strict=True):
                with branch:
                    tile = tile_function(builder.module, is_native=has_instruction)
                    builder.call(tile, operands[1:])
        return context.get_dummy_value()

    size = types.int64
    return types.void(types.boolean, left, size, size, panel, size, start, out, size, size), codegen


def _round_to_bfloat16(builder: Any, words: Any) -> Any:
    """Round float32 values to bfloat16 in their high halves, with ties to even. A NaN stays one."""
    # Adding 0x7FFF carries into the high half if the low half is above one half. `is_odd` makes a tie carry too.
    is_odd = builder.and_(builder.lshr(words, _WORDS(16)), _WORDS(1))
    nearest = builder.add(builder.add(words, _WORDS(0x7FFF)), is_odd)
    values = builder.bitcast(words, _FLOATS)
    return builder.select(builder.fcmp_unordered("uno", values, values), _WORDS(-1), nearest)


@intrinsic
def pack_pairs(typingctx: Any, out: Any, to: Any, values: Any, at: Any, apart: Any) -> Any:
    """Write LANES words to out[to:]. Each pairs values[at + i] with the value `apart` later, or with zero if that is 0."""

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        out, to, values, at, apart = args
        out_type, _, values_type, _, _ = signature.args

        def vector_pointer(array_type: Any, array: Any, index: Any) -> Any:
            pointer = address_of(context, builder, array_type, array, index)
            return builder.bitcast(pointer, _WORDS.as_pointer())

        low, high = (
            _round_to_bfloat16(
                builder, builder.load(vector_pointer(values_type, values, index), align=4)
            )
            for index in (at, builder.add(at, apart))
        )
        has_partner = cgutils.is_true(builder, apart)
        partner_mask = builder.select(has_partner, _WORDS(_HIGH_HALF), _WORDS(0))
        words = builder.or_(builder.lshr(low, _WORDS(16)), builder.and_(high, partner_mask))
        builder.store(words, vector_pointer(out_type, out, to), align=4)
        return context.get_dummy_value()

    return types.void(out, types.int64, values, types.int64, types.int64), codegen
