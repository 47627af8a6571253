"""Intrinsics that compute one tile of a matrix product, keeping its accumulators in registers."""

from __future__ import annotations

import os
from typing import Any

from llvmlite import ir
from numba.core import types

from trilith.base.jit.kernel_target import AVX512, native_target
from trilith.ps.kernels.intrinsics import address_of, cgutils, intrinsic, splat

# The columns of a panel of packed weights.
PANEL = 16
# Arrays are padded for the largest tile, because a process may load kernels that were compiled for another CPU.
MAX_ROWS, MAX_COLUMNS = 8, 32
# The columns of a tile that has only one row.
WIDE = 64


def tile_shape(cpu: str | None) -> tuple[int, int]:
    """Return the rows and columns of a tile for a CPU's name in LLVM, or for this machine if it is None.

    Two multipliers need at least 8 accumulators to stay busy. The small tile has 8 with AVX2, but only 4 with
    AVX-512. The large tile does not fit in the registers of AVX2. Both compute the same bits.
    """
    is_native = cpu in (None, native_target().cpu)
    has_avx512 = not AVX512.missing_features() if is_native else cpu == AVX512.cpu
    return (MAX_ROWS, MAX_COLUMNS) if has_avx512 else (4, PANEL)


def make_tile(rows: int, columns: int, panels: int = 1) -> Any:
    """Build the LLVM intrinsic for a tile of `rows` rows, and `panels` panels with `columns` columns each."""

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
        panel_size: Any,
        start: Any,
        start_at: Any,
        out: Any,
        out_at: Any,
        out_width: Any,
        floor: Any,
    ) -> Any:
        """Compute one tile of max(floor, start + x @ panel) and write it to `out`.

        Each `*_at` is an offset into its flat array. Column k < depth of x is multiplied with row
        lines[lines_at + k] of each panel. Panels lie `panel_size` floats apart. NaN is preserved.
        """
        at = types.int64
        sig = types.void(
            x, at, at, lines, at, at, panel, at, at, start, at, out, at, at, types.float32
        )
        return sig, _make_codegen(rows, columns, panels)

    return multiply


def _make_codegen(rows: int, columns: int, panels: int) -> Any:
    """Return the code generator of a tile. It unrolls the Python loops, and emits only the loop over `depth`."""
    vector_type = ir.VectorType(ir.FloatType(), columns)
    int64 = ir.IntType(64)

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        x, x_at, x_width, lines, lines_at, depth, panel, panel_at, panel_size = args[:9]
        start, start_at, out, out_at, out_width, floor = args[9:]
        x_type, _, _, lines_type, _, _, panel_type, _, _ = signature.args[:9]
        start_type, _, out_type, _, _, _ = signature.args[9:]

        def vector_pointers(kind: Any, array: Any, at: Any, step: Any) -> list[Any]:
            # Each panel has one pointer, to array[at + p * step].
            offsets = (builder.add(at, builder.mul(step, int64(p))) for p in range(panels))
            return [
                builder.bitcast(
                    address_of(context, builder, kind, array, offset), vector_type.as_pointer()
                )
                for offset in offsets
            ]

        # sums[i][p] accumulates row i of panel p. Every row begins at `start`.
        sums = [
            [cgutils.alloca_once(builder, vector_type) for _ in range(panels)] for _ in range(rows)
        ]
        for p, pointer in enumerate(vector_pointers(start_type, start, start_at, int64(columns))):
            initial = builder.load(pointer, align=4)
            for row in sums:
                builder.store(initial, row[p])

        # A fused multiply-add, if the CPU supports it.
        muladd = cgutils.get_or_insert_function(
            builder.module,
            ir.FunctionType(vector_type, [vector_type] * 3),
            f"llvm.fmuladd.v{columns}f32",
        )

        # For each k, add x[i, k] times row lines[k] of panel p to sums[i][p].
        with cgutils.for_range(builder, depth) as loop:
            line = builder.load(
                address_of(context, builder, lines_type, lines, builder.add(lines_at, loop.index))
            )
            weights_at = builder.add(panel_at, builder.mul(line, int64(columns)))
            vectors = [
                builder.load(pointer, align=4)
                for pointer in vector_pointers(panel_type, panel, weights_at, panel_size)
            ]
            for i, row in enumerate(sums):
                at = builder.add(x_at, builder.add(builder.mul(x_width, int64(i)), loop.index))
                factor = builder.load(address_of(context, builder, x_type, x, at))
                factor = splat(builder, factor, columns)
                for total, weights in zip(row, vectors, strict=True):
                    builder.store(
                        builder.call(muladd, [factor, weights, builder.load(total)]), total
                    )

        # Store max(floor, sum). An ordered comparison is false for NaN, which is therefore kept.
        floors = splat(builder, floor, columns)
        for i, row in enumerate(sums):
            at = builder.add(out_at, builder.mul(out_width, int64(i)))
            for total, pointer in zip(
                row, vector_pointers(out_type, out, at, int64(columns)), strict=True
            ):
                result = builder.load(total)
                result = builder.select(builder.fcmp_ordered("<", result, floors), floors, result)
                builder.store(result, pointer, align=4)
        return context.get_dummy_value()

    return codegen


ROWS, COLUMNS = tile_shape(os.environ.get("NUMBA_CPU_NAME"))
multiply_row: Any = make_tile(1, PANEL, MAX_COLUMNS // PANEL)
multiply_rows: Any = make_tile(ROWS, PANEL, COLUMNS // PANEL)
multiply_wide_row: Any = make_tile(1, WIDE)
