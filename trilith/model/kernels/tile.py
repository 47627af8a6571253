"""Intrinsics that compute one tile of a matrix product, keeping its accumulators in registers."""

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba.core import types

from trilith.ps.kernels.intrinsics import address_of, cgutils, intrinsic, splat

# The shape of a tile: 8 accumulators of 8 floats each keep both AVX2 multipliers busy.
ROWS = 4
COLUMNS = 16
# The columns of a tile that has only one row.
WIDE = ROWS * COLUMNS


def _make_tile_intrinsic(rows: int, columns: int = COLUMNS) -> Any:
    """Build the LLVM intrinsic that computes a tile of a matrix product with `rows` rows."""

    @intrinsic
    def multiply(
        typingctx: Any,
        x: Any,
        x_at: Any,
        x_width: Any,
        lines: Any,
        lines_at: Any,
        depth: Any,
        panel: Any,
        panel_at: Any,
        start: Any,
        start_at: Any,
        out: Any,
        out_at: Any,
        out_width: Any,
        floor: Any,
    ) -> Any:
        """Compute one tile of max(floor, start + x @ panel) and write it to `out`.

        Each `*_at` is an offset into its flat array. Column k < depth of x is multiplied with row
        lines[lines_at + k] of the panel. NaN is preserved.
        """
        at = types.int64
        sig = types.void(x, at, at, lines, at, at, panel, at, start, at, out, at, at, types.float32)
        return sig, _make_codegen(rows, columns)

    return multiply


def _make_codegen(rows: int, columns: int) -> Any:
    lanes = ir.VectorType(ir.FloatType(), columns)
    many = ir.IntType(64)

    def vector_pointer(context: Any, builder: Any, kind: Any, array: Any, at: Any) -> Any:
        return builder.bitcast(address_of(context, builder, kind, array, at), lanes.as_pointer())

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        x, x_at, x_width, lines, lines_at, depth, panel, panel_at = args[:8]
        start, start_at, out, out_at, out_width, floor = args[8:]
        kinds = signature.args
        begin = builder.load(vector_pointer(context, builder, kinds[8], start, start_at), align=4)
        sums = [cgutils.alloca_once(builder, lanes) for _ in range(rows)]
        for total in sums:
            builder.store(begin, total)
        # A fused multiply-add, if the CPU supports it.
        muladd = cgutils.get_or_insert_function(
            builder.module, ir.FunctionType(lanes, [lanes] * 3), f"llvm.fmuladd.v{columns}f32"
        )
        with cgutils.for_range(builder, depth) as loop:
            line = builder.load(
                address_of(context, builder, kinds[3], lines, builder.add(lines_at, loop.index))
            )
            weights_at = builder.add(panel_at, builder.mul(line, many(columns)))
            weights = builder.load(
                vector_pointer(context, builder, kinds[6], panel, weights_at), align=4
            )
            for i, total in enumerate(sums):
                at = builder.add(x_at, builder.add(builder.mul(x_width, many(i)), loop.index))
                factor = builder.load(address_of(context, builder, kinds[0], x, at))
                factor = splat(builder, factor, columns)
                builder.store(builder.call(muladd, [factor, weights, builder.load(total)]), total)
        least = splat(builder, floor, columns)
        for i, total in enumerate(sums):
            found = builder.load(total)
            found = builder.select(builder.fcmp_ordered("<", found, least), least, found)
            at = builder.add(out_at, builder.mul(out_width, many(i)))
            builder.store(found, vector_pointer(context, builder, kinds[10], out, at), align=4)
        return context.get_dummy_value()

    return codegen


multiply_row: Any = _make_tile_intrinsic(1)
multiply_rows: Any = _make_tile_intrinsic(ROWS)
multiply_wide_row: Any = _make_tile_intrinsic(1, WIDE)
