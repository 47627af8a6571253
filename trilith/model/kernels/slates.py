"""Kernels that compare each item's statistics with those of the other items shown with it."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.comparing import compare_half_ranks
from trilith.ps.kernels.lanes import LANES, broadcast, load_lanes, store_lanes

# How a statistic is transformed within its slate: unchanged, minus the mean, ranked, or replaced by the slate's size.
PLAIN, LEAD, RANK, SIZE = 0, 1, 2, 3
# Up to this slate size, comparing all pairs is faster than sorting.
SHORT_SLATE = 512


@inlined
def _shell_sort(values: F32, size: Int) -> None:
    """Sort values[:size] in ascending order (Shellsort with the gaps of Ciura 2001)."""
    for gap in (701, 301, 132, 57, 23, 10, 4, 1):
        for i in range(gap, size):
            value = values[i]
            j = i
            while j >= gap and values[j - gap] > value:
                values[j] = values[j - gap]
                j -= gap
            values[j] = value


@inlined
def _count_below(ordered: F32, size: Int, value: np.float32, equal: bool) -> Int:
    """Count the values in sorted ordered[:size] that are less than `value`, including ties if `equal`."""
    low = np.int64(0)
    remaining = size
    while remaining > 0:
        half = remaining >> 1
        middle = ordered[low + half]
        if middle < value or (equal and middle == value):
            low += half + 1
            remaining -= half + 1
        else:
            remaining = half
    return low


@inlined
def _compute_half_ranks(values: F32, halves: F32) -> None:
    """Set halves[i] to twice the number of values below values[i], plus the number equal to it."""
    size = len(values)
    if size < LANES:
        for i in range(size):
            halves[i] = 0
            for j in range(size):
                halves[i] += np.int64(values[j] < values[i]) + np.int64(values[j] <= values[i])
        return

    # Rank LANES values at once. The last block overlaps the one before it.
    for block in range(0, size, LANES):
        at = min(block, size - LANES)
        block_values = load_lanes(values, at)
        total = broadcast(np.float32(0))
        for j in range(size):
            total = total + compare_half_ranks(broadcast(values[j]), block_values)
        store_lanes(halves, at, total)


@inlined
def slate_to_inputs(
    measured: F32, begin: Int, end: Int, inputs: I64, ordered: F32, out: F32, first: Int
) -> None:
    """Convert the statistics of one slate (items shown together) to model inputs; see slates_to_inputs()."""
    size = end - begin
    for k in range(len(inputs)):
        measure = inputs[k, 0]
        transform = inputs[k, 1]
        column = first + k
        if transform == PLAIN:
            for i in range(begin, end):
                out[i, column] = measured[measure, i]
        elif transform == SIZE:
            for i in range(begin, end):
                out[i, column] = np.float32(size)
        elif transform == LEAD:
            total = 0.0
            for i in range(begin, end):
                total += measured[measure, i]
            mean = total / size
            for i in range(begin, end):
                out[i, column] = np.float32(measured[measure, i] - mean)
        elif size > SHORT_SLATE:
            # RANK in a long slate: sort with NaN last, and search for each value.
            for i in range(begin, end):
                value = measured[measure, i]
                ordered[i - begin] = np.float32(np.inf) if math.isnan(value) else value
            _shell_sort(ordered, size)
            for i in range(begin, end):
                value = measured[measure, i]
                lower = _count_below(ordered, size, value, False)
                upper = _count_below(ordered, size, value, True)
                rank = np.float32((lower + upper) / (2.0 * size))
                out[i, column] = value if math.isnan(value) else rank
        else:
            # RANK in a short slate: compare all pairs.
            values = measured[measure, begin:end]
            halves = ordered[:size]
            _compute_half_ranks(values, halves)
            for i in range(size):
                rank = np.float32(halves[i] / (2.0 * size))
                out[begin + i, column] = values[i] if math.isnan(values[i]) else rank


@with_signature(matrices="measured inputs out")
@kernel
def slates_to_inputs(measured: F32, slates: I64, inputs: I64, ordered: F32, out: F32) -> None:
    """Turn statistics into model inputs: unchanged, minus the slate mean, or ranked within the slate.

    measured: float32[m, n].
    slates: int64[p + 1], slate offsets.
    ordered: float32[n], scratch.
    inputs: int64[k, 2], each input's feature index and transform.
    out: float32[n, any], whose last k columns are written.
    A rank is the fraction of the slate with a lower value, where ties count half. NaN stays NaN.
    """
    first = out.shape[1] - len(inputs)
    for slate in range(len(slates) - 1):
        slate_to_inputs(measured, slates[slate], slates[slate + 1], inputs, ordered, out, first)
