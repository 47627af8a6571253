"""Kernels that apply and fit the stacked regression of ps.optimizers.stacking.

Each term adds weight * (x - mean) to a logit. For a linear term, x is the clamped logit or input. For a
stump, x is 1 if its input exceeds its threshold, and else 0. A missing input adds nothing. It is NaN in the kernels
that apply the regression, and MISSING in the buffered examples that it is fitted to.

`terms` is the regression's variable, float32[2 + k + stumps, 4] for k inputs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import gil_kernel, inlined, kernel, with_signature
from trilith.ps.optimizers.kernels.quantiles import BLOCK, MISSING

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U8, Int

# The rows of the variable: the intercept, the logit's term, a linear term for each input, and the stumps.
INTERCEPT, LOGIT, INPUTS = 0, 1, 2
# Its columns. A stump compares the input in the row INPUT with THRESHOLD. An unused stump has the INPUT 0.
WEIGHT, MEAN, INPUT, THRESHOLD = 0, 1, 2, 3
# Bounds of linear terms. No statistic exceeds its bound, but a request can supply any value.
LARGEST_LOGIT, LARGEST_INPUT = np.float32(12), np.float32(256)
_ZERO, _ONE = np.float32(0), np.float32(1)


@inlined
def _add_terms(by_column: F32, columns: I64, terms: F32, logits: F32) -> None:
    """Add all terms to `logits` in place. Input j of example i is by_column[columns[j], i], or NaN if missing."""
    first_stump = INPUTS + len(columns)
    for i in range(len(logits)):
        bounded = min(max(logits[i], -LARGEST_LOGIT), LARGEST_LOGIT)
        logits[i] += terms[INTERCEPT, WEIGHT] + terms[LOGIT, WEIGHT] * (
            bounded - terms[LOGIT, MEAN]
        )

    for term in range(INPUTS, len(terms)):
        weight = terms[term, WEIGHT]
        mean = terms[term, MEAN]
        if weight == _ZERO:
            continue
        if term < first_stump:
            column = np.uint64(columns[term - INPUTS])
            for i in range(len(logits)):
                x = by_column[column, i]
                centered = min(max(x, -LARGEST_INPUT), LARGEST_INPUT) - mean
                logits[i] += weight * (centered if x == x else _ZERO)  # NaN differs from itself
        elif INPUTS <= terms[term, INPUT] < first_stump:  # a stump in use
            column = np.uint64(columns[np.int64(terms[term, INPUT]) - INPUTS])
            threshold = terms[term, THRESHOLD]
            above = weight * (_ONE - mean)
            below = -weight * mean
            for i in range(len(logits)):
                x = by_column[column, i]

                # NaN fails both comparisons.
                logits[i] += above * np.float32(x > threshold) + below * np.float32(x <= threshold)


@with_signature(matrices="values terms scratch")
@kernel
def add_terms_in_blocks(values: F32, columns: I64, terms: F32, logits: F32, scratch: F32) -> None:
    """Add all terms to `logits` (float32[n]) in place. Input j of example i is values[i, columns[j]].

    Each BLOCK examples are first transposed into `scratch` (float32[values.shape[1], BLOCK]), so the loops vectorize.
    """
    for begin in range(0, len(logits), BLOCK):
        out = logits[begin : begin + BLOCK]
        for i in range(len(out)):
            row = values[begin + i]
            for c in range(len(columns)):
                column = np.uint64(columns[c])
                scratch[column, i] = row[column]
        _add_terms(scratch, columns, terms, out)


@with_signature(matrices="values terms")
@gil_kernel
def add_terms_holding_gil(values: F32, columns: I64, terms: F32, logits: F32) -> None:
    """Add the terms without releasing the GIL, for small inputs."""
    _add_terms(values.T, columns, terms, logits)


@with_signature(matrices="examples terms out")
@kernel
def write_centered(examples: F32, begin: Int, rows: I64, terms: F32, out: F32) -> None:
    """Write the centered values of the terms in `rows` to `out` (float32[rows, n]). MISSING becomes 0.

    examples: float32[3 + k, any], of which n columns from `begin` on are read. Row 1 + i feeds row i of `terms`.
    """
    first_stump = len(examples) - 1
    for at in range(len(rows)):
        term = terms[rows[at]]
        out_row = out[at]
        mean = term[MEAN]
        threshold = term[THRESHOLD]
        if rows[at] < first_stump:  # a linear term
            values = examples[1 + rows[at], begin:]
            for i in range(len(out_row)):
                centered = min(max(values[i], -LARGEST_INPUT), LARGEST_INPUT) - mean
                out_row[i] = centered if values[i] != MISSING else _ZERO
        elif INPUTS <= term[INPUT] < first_stump:  # a stump in use
            values = examples[1 + np.int64(term[INPUT]), begin:]
            for i in range(len(out_row)):
                centered = np.float32(values[i] > threshold) - mean
                out_row[i] = centered if values[i] != MISSING else _ZERO
        else:
            for i in range(len(out_row)):
                out_row[i] = _ZERO


@with_signature(matrices="values thresholds out")
@kernel
def write_bins(values: F32, thresholds: F32, out: U8) -> None:
    """Count the thresholds (float32[k, t]) below each of `values` (float32[k, n]). MISSING gets the bin t + 1."""
    for row in range(len(values)):
        bins = out[row]
        inputs = values[row]
        for i in range(len(bins)):
            bins[i] = np.uint8(inputs[i] == MISSING) * np.uint8(thresholds.shape[1] + 1)
        for threshold in thresholds[row]:
            for i in range(len(bins)):
                bins[i] += np.uint8((inputs[i] > threshold) & (inputs[i] != MISSING))


@with_signature(matrices="bins out")
@kernel
def add_to_bins(bins: U8, amounts: F32, out: F32) -> None:
    """Add each example's amount (float32[n]) to its bin (uint8[n, k]) in every row of `out` (float32[k, any])."""
    for i in range(len(bins)):
        amount = amounts[i]
        for row in range(len(out)):
            out[row, bins[i, row]] += amount
