"""Measures of what was shown at once, compared within the page."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, Int
from trilith.base.jit.decorators import called_with, inlined, kernel

# What a page does with a measure.
PLAIN, LEAD, RANK, SIZE = 0, 1, 2, 3
# To compare all with all is quicker than to sort them.
SHORT_PAGE = 32


@inlined
def _sort(values: F32, size: Int) -> None:
    """Have the first of some numbers rise (Shell's sort, with the gaps of Ciura 2001)."""
    for gap in (701, 301, 132, 57, 23, 10, 4, 1):
        for i in range(gap, size):
            value, j = values[i], i
            while j >= gap and values[j - gap] > value:
                values[j] = values[j - gap]
                j -= gap
            values[j] = value


@inlined
def _count_below(ordered: F32, size: Int, value: np.float32, equal: bool) -> Int:
    """How many of the first numbers, which rise, are below a value; or equal to it as well."""
    low, left = np.int64(0), size
    while left > 0:
        half = left >> 1
        found = ordered[low + half]
        if found < value or (equal and found == value):
            low += half + 1
            left -= half + 1
        else:
            left = half
    return low


@inlined
def within_page(
    measured: F32, begin: Int, end: Int, inputs: I64, ordered: F32, out: F32, first: Int
) -> None:
    """See within_pages()."""
    size = end - begin
    for k in range(len(inputs)):
        m, context, column = inputs[k, 0], inputs[k, 1], first + k
        if context == PLAIN:
            for i in range(begin, end):
                out[i, column] = measured[m, i]
        elif context == SIZE:
            for i in range(begin, end):
                out[i, column] = np.float32(size)
        elif context == LEAD:
            total = 0.0
            for i in range(begin, end):
                total += measured[m, i]
            mean = total / size
            for i in range(begin, end):
                out[i, column] = np.float32(measured[m, i] - mean)
        elif size > SHORT_PAGE:
            for i in range(begin, end):
                value = measured[m, i]
                ordered[i - begin] = np.float32(np.inf) if math.isnan(value) else value
            _sort(ordered, size)
            for i in range(begin, end):
                value = measured[m, i]
                lower = _count_below(ordered, size, value, False)
                upper = _count_below(ordered, size, value, True)
                rank = np.float32((lower + upper) / (2.0 * size))
                out[i, column] = value if math.isnan(value) else rank
        else:
            for i in range(begin, end):
                value, below = measured[m, i], 0
                for j in range(begin, end):
                    below += 2 * (measured[m, j] < value) + (measured[m, j] == value)
                rank = np.float32(below / (2.0 * size))
                out[i, column] = value if math.isnan(value) else rank


@called_with(matrices="measured inputs out")
@kernel
def within_pages(measured: F32, pages: I64, inputs: I64, ordered: F32, out: F32) -> None:
    """Inputs from measures: as they are, less the mean of their page, or as ranks within it.

    measured: float32[m, n]. pages: int64[p + 1]. inputs: int64[k, 2]: number of the measure, and what the page does. ordered:
    float32[n], scratch. out: float32[n, k]. The rank is the share of the page that is lower, those that are equal counting half; NaN,
    a mean of nothing, has none.
    """
    for page in range(len(pages) - 1):
        within_page(measured, pages[page], pages[page + 1], inputs, ordered, out, 0)
