"""An MLP kernel that scores a request's candidates with weights packed once per model version.

BLAS repacks the weights on every call, which for few rows costs as much as the product. It also spreads the
work over threads that other requests need.

The tiles multiply_rows() ([ROWS, COLUMNS]) and multiply_row() ([1, MAX_COLUMNS]) compute
out = max(floor, start + x @ weights). Their arguments, in order, are:

    x, x_at, x_width               the inputs, the offset of the first row, and the distance between rows
    lines, lines_at, depth         input k < depth is multiplied with the weight row lines[lines_at + k]
    panel, panel_at, panel_size    the weights, the offset of the first panel, and the distance between panels
    start, start_at                the values from which each row's sums begin
    out, out_at, out_width, floor  the outputs, laid out like the inputs, and their lower limit

A layer with `depth` inputs and `width` units takes (depth + 1) * width floats of `packed`. Its weights are
[width / PANEL, depth, PANEL], so the panel that begins with column c is at c * depth. Its biases follow.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.kernels.tile import (
    COLUMNS,
    MAX_COLUMNS,
    MAX_ROWS,
    PANEL,
    ROWS,
    multiply_row,
    multiply_rows,
)
from trilith.ps.kernels.intrinsics import load, store

# The number of examples that pass through all layers together, so that activations stay in the L2 cache and
# memory does not grow with the number of candidates. A multiple of MAX_ROWS.
AT_ONCE = 128
_ZERO = np.float32(0)
_NO_FLOOR = np.float32(-np.inf)


@inlined
def _dot_product(a: F32, a_at: Int, b: F32, b_at: Int, n: Int) -> np.float32:
    """Return the dot product of n floats from a[a_at:] and b[b_at:]. n must be a multiple of 8."""
    s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = _ZERO
    for i in range(0, n, 8):
        s0 += load(a, a_at + i) * load(b, b_at + i)
        s1 += load(a, a_at + i + 1) * load(b, b_at + i + 1)
        s2 += load(a, a_at + i + 2) * load(b, b_at + i + 2)
        s3 += load(a, a_at + i + 3) * load(b, b_at + i + 3)
        s4 += load(a, a_at + i + 4) * load(b, b_at + i + 4)
        s5 += load(a, a_at + i + 5) * load(b, b_at + i + 5)
        s6 += load(a, a_at + i + 6) * load(b, b_at + i + 6)
        s7 += load(a, a_at + i + 7) * load(b, b_at + i + 7)
    return ((s0 + s4) + (s2 + s6)) + ((s1 + s5) + (s3 + s7))


@inlined
def _add_mlp_range(
    x: F32,
    m: Int,
    begin: Int,
    end: Int,
    given: Int,
    lines: I64,
    widths: I64,
    packed: F32,
    base: F32,
    h: F32,
    logits: F32,
) -> None:
    """Add the MLP output of examples [begin, end) to `logits`, reusing the shared inputs' sums in `base`.

    m: The number of rows of x. given: The number of shared inputs. See add_mlp() for the arrays.
    """
    size = end - begin
    depth = x.shape[0] // m
    layer_at = np.int64(0)  # where the current layer begins in `packed`
    identity_at = given + depth  # where 0, 1, 2, ... begins in `lines`

    # The first layer computes relu(base + x @ weights). A floor of zero is the ReLU.
    for column in range(0, widths[1], COLUMNS):
        for i in range(0, size, ROWS):
            multiply_rows(
                x,
                (begin + i) * depth,
                depth,
                lines,
                given,
                depth,
                packed,
                column * widths[0],
                PANEL * widths[0],
                base,
                column,
                h,
                i * widths[1] + column,
                widths[1],
                _ZERO,
            )
    layer_at += (widths[0] + 1) * widths[1]

    # The other layers compute relu(bias + h @ weights), alternating between the two halves of `h`.
    input_at = np.int64(0)
    output_at = np.int64(h.shape[0] // 2)
    for layer in range(2, widths.shape[0]):
        width = widths[layer]
        depth = widths[layer - 1]
        for column in range(0, width, COLUMNS):
            for i in range(0, size, ROWS):
                multiply_rows(
                    h,
                    input_at + i * depth,
                    depth,
                    lines,
                    identity_at,
                    depth,
                    packed,
                    layer_at + column * depth,
                    PANEL * depth,
                    packed,
                    layer_at + depth * width + column,
                    h,
                    output_at + i * width + column,
                    width,
                    _ZERO,
                )
        layer_at += (depth + 1) * width
        input_at, output_at = output_at, input_at

    # The output layer has one unit.
    width = widths[widths.shape[0] - 1]
    for i in range(begin, end):
        output = _dot_product(h, input_at + (i - begin) * width, packed, layer_at, width)
        store(logits, i, load(logits, i) + output)


@kernel
def add_mlp(
    shared: F32,
    x: F32,
    lines: I64,
    widths: I64,
    packed: F32,
    base: F32,
    h: F32,
    logits: F32,
) -> None:
    """Run the MLP on [shared | x[i]] for each candidate i, and add its output to logits[i].

    shared: float32[S], the inputs that all candidates have in common.
    x: float32[m, E], where m is len(logits) rounded up to a multiple of MAX_ROWS. Padding is ignored.
    lines: int64[S + E + max(widths)], each input's row in the first weight matrix, followed by 0, 1, 2, ...
    widths: int64[layers + 1], the input width and the layer widths (multiples of MAX_COLUMNS).
    packed: Each layer's weights in panels of PANEL columns and its biases, then the output weights.
    Scratch: base, float32[widths[1]]; h, float32[2 * min(m, AT_ONCE) * max(widths[1:])].
    """
    n = logits.shape[0]
    shared_inputs = shared.shape[0]
    if n == 0:
        return
    m = (n + MAX_ROWS - 1) // MAX_ROWS * MAX_ROWS
    panel_size = PANEL * widths[0]

    # Compute base = bias + shared @ weights, the part of the first layer that all candidates share.
    for column in range(0, widths[1], MAX_COLUMNS):
        panel_at = column * widths[0]
        bias_at = widths[0] * widths[1] + column
        multiply_row(
            shared,
            0,
            0,
            lines,
            0,
            shared_inputs,
            packed,
            panel_at,
            panel_size,
            packed,
            bias_at,
            base,
            column,
            0,
            _NO_FLOOR,
        )

    for begin in range(0, n, AT_ONCE):
        _add_mlp_range(
            x,
            m,
            begin,
            min(n, begin + AT_ONCE),
            shared_inputs,
            lines,
            widths,
            packed,
            base,
            h,
            logits,
        )
