"""Matrix products that round their float32 operands to bfloat16 and sum in float32 (docs/design/models.md#bfloat16).

All arrays are flat and contiguous, whatever their documented shape. A word of the scratch arrays `left` and
`panels` pairs two values that lie half of the summed axis apart, so that packing reads memory in order. A panel
holds COLUMNS columns. No side of a product may be shorter: the last tile of a side overlaps the one before it.
That is why a tile or panel that would begin at j begins at min(j, m - COLUMNS).

pack_pairs(out, to, values, at, apart) writes LANES words to out[to:]. Word i pairs values[at + i] with the value
`apart` later, or with zero if `apart` is 0.

multiply_tile(native, left, row_step, depth_step, panel, depth, start, out, width, adds) sets a [ROWS, COLUMNS] tile:
out[i, j] is the sum of left[i * row_step + d * depth_step] . panel[d, j] over d < depth, plus start[i, j] unless `adds`
is 0. The rows of `start` and `out` are `width` apart.
"""

from __future__ import annotations

from trilith.base.arrays import F32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.models.kernels.pair_tile import COLUMNS, LANES, ROWS, multiply_tile, pack_pairs
from trilith.ps.kernels.intrinsics import load, store

# The examples that a weight gradient sums at once, so that their panels stay in the L2 cache.
BLOCK = 256


@inlined
def _pack_row(out: F32, to: Int, matrix: F32, at: Int, k: Int) -> None:
    """Pack k consecutive values into ceil(k / 2) words. If k is odd, the last word has only one value.

    Word d pairs the values d and d + depth.
    """
    depth = (k + 1) // 2
    pairs = k // 2

    # Write the last words without partners. The loop then overwrites all words that have one.
    pack_pairs(out, to + depth - LANES, matrix, at + depth - LANES, 0)
    for begin in range(0, pairs, LANES):
        d = min(begin, pairs - LANES)
        pack_pairs(out, to + d, matrix, at + d, depth)


@inlined
def _pack_panels(panels: F32, pitch: Int, matrix: F32, rows: Int, width: Int) -> None:
    """Pack a [rows, width] matrix, whose rows are summed, into panels that are `pitch` words apart."""
    depth = (rows + 1) // 2
    for d in range(depth):
        # Row d is paired with row d + depth, or with zeros if there is no such row.
        partner_offset = depth * width if d + depth < rows else 0
        for j in range(0, width, COLUMNS):
            panel_at = j // COLUMNS * pitch + d * COLUMNS
            matrix_at = d * width + min(j, width - COLUMNS)
            for lane in range(0, COLUMNS, LANES):
                pack_pairs(panels, panel_at + lane, matrix, matrix_at + lane, partner_offset)


@kernel
def multiply(
    x: F32, weight: F32, k: Int, transposes: bool, out: F32, native: bool, left: F32, panels: F32
) -> None:
    """Set the first m columns of `out` ([n, >= m]) to x @ weight, for x [n, k] and weight [k, m] or else [m, k].

    Scratch, for depth = ceil(k / 2): left, [ROWS, depth]; panels, [ceil(m / COLUMNS), depth, COLUMNS].
    transposes: Whether `weight` is [m, k].
    native: Whether to use the CPU's instruction instead of emulating it.
    """
    n = len(x) // k
    m = len(weight) // k
    depth = (k + 1) // 2
    width = len(out) // n

    # Pack the weights once. If they are transposed, each of their rows becomes a column of a panel.
    if transposes:
        for j in range(0, m, COLUMNS):
            for column in range(COLUMNS):
                _pack_row(left, 0, weight, (min(j, m - COLUMNS) + column) * k, k)
                for d in range(depth):
                    store(panels, j * depth + d * COLUMNS + column, load(left, d))
    else:
        _pack_panels(panels, depth * COLUMNS, weight, k, m)

    # Pack ROWS rows of x at a time, and multiply them with each panel.
    for begin in range(0, n, ROWS):
        i = min(begin, n - ROWS)
        for row in range(ROWS):
            _pack_row(left, row * depth, x, (i + row) * k, k)
        for j in range(0, m, COLUMNS):
            tile = out[i * width + min(j, m - COLUMNS) :]
            multiply_tile(native, left, depth, 1, panels[j * depth :], depth, tile, tile, width, 0)


@kernel
def sum_outer_products(
    x: F32, y: F32, n: Int, out: F32, native: bool, left: F32, panels: F32, spare: F32
) -> None:
    """Set `out` ([k, m]) to x.T @ y, for x [n, k] and y [n, m].

    Scratch: left and panels, [ceil(k / COLUMNS) and ceil(m / COLUMNS), BLOCK // 2 + 1, COLUMNS]; spare, [k, m].
    """
    k = len(x) // n
    m = len(y) // n
    for begin in range(0, n, BLOCK):
        # Overlapping tiles would add twice in place, so the sums alternate between two arrays and end in `out`.
        later_blocks = (n - 1 - begin) // BLOCK
        old, new = (out, spare) if later_blocks % 2 else (spare, out)

        rows = min(BLOCK, n - begin)
        depth = (rows + 1) // 2
        pitch = (depth + 1) * COLUMNS  # the spare line puts the panels into different cache sets
        _pack_panels(left, pitch, x[begin * k :], rows, k)
        _pack_panels(panels, pitch, y[begin * m :], rows, m)

        # A tile multiplies ROWS columns of x with a panel of y. It adds to `old`, unless `begin` is 0.
        for first in range(0, k, ROWS):
            i = min(first, k - ROWS)
            panel = first // COLUMNS
            first_column_of_panel = min(panel * COLUMNS, k - COLUMNS)
            x_columns = left[panel * pitch + i - first_column_of_panel :]
            for j in range(0, m, COLUMNS):
                tile_at = i * m + min(j, m - COLUMNS)
                y_panel = panels[j // COLUMNS * pitch :]
                multiply_tile(
                    native,
                    x_columns,
                    1,
                    COLUMNS,
                    y_panel,
                    depth,
                    old[tile_at:],
                    new[tile_at:],
                    m,
                    begin,
                )
