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


@with_signature(matrices="terms other_terms scratch")
@kernel
def merge_sums(
    terms: F32,
    sums: F32,
    other_terms: F32,
    other_sums: F32,
    rows: I64,
    first_stump: Int,
    decay: np.float32,
    scratch: F32,
) -> None:
    """Decay a regression's sums, add those of a worker's copy, and center them on the joint means (Chan et al. 1979).

    sums: The mass, the target, and for the n terms in `rows` the target moments [n] and the moments [n, n].
    other_sums: The same, but with only the upper triangle of the moments. Its mass must be positive.
    scratch: float32[2, n].
    """
    n = len(rows)
    old_mass = decay * sums[0]
    old_target = decay * sums[1]
    other_share = other_sums[0] / (old_mass + other_sums[0])
    sums[0] = old_mass + other_sums[0]
    sums[1] = old_target + other_sums[1]

    # A stump that has been replaced since the worker's pull counts as missing in the worker's examples.
    is_shared = scratch[0]
    gaps = scratch[1]
    for j in range(n):
        term = terms[rows[j]]
        other = other_terms[rows[j]]
        is_same_split = term[INPUT] == other[INPUT] and term[THRESHOLD] == other[THRESHOLD]
        is_shared[j] = _ONE if rows[j] < first_stump or is_same_split else _ZERO
        gaps[j] = is_shared[j] * (other[MEAN] - term[MEAN])

        shift = other_share * gaps[j]
        recentering = other_sums[1] * (gaps[j] - shift) - old_target * shift
        sums[2 + j] = decay * sums[2 + j] + is_shared[j] * other_sums[2 + j] + recentering
        # The intercept makes up for the new mean, so that predictions do not change before the next solve.
        term[MEAN] += shift
        terms[INTERCEPT, WEIGHT] += term[WEIGHT] * shift

    # Each row is copied left of the diagonal, and merged from there on. Slices let the second loop vectorize.
    moments = sums[2 + n :]
    begin = 2 + n
    for i in range(n):
        for j in range(i):
            moments[np.uint64(i * n + j)] = moments[np.uint64(j * n + i)]

        row = moments[i * n + i : (i + 1) * n]
        other_row = other_sums[begin:]
        row_is_shared = is_shared[i:]
        row_gaps = gaps[i:]
        shared = is_shared[i]
        weighted_gap = old_mass * other_share * gaps[i]
        for j in range(len(row)):
            added = shared * row_is_shared[j] * other_row[j] + weighted_gap * row_gaps[j]
            row[j] = decay * row[j] + added
        begin += len(row)


@with_signature(matrices="moments")
@kernel
def refine_weights(moments: F32, priors: F32, residuals: F32, weights: F32, sweeps: Int) -> None:
    """Move `weights` toward the solution of (moments + diag(priors)) weights = target moments, by Gauss-Seidel sweeps.

    moments: float32[n, n], symmetric. residuals: The target moments minus the left side. They are updated too.
    """
    for _ in range(sweeps):
        for i in range(len(weights)):
            row = moments[i]
            step = residuals[i] / (row[i] + priors[i])
            weights[i] += step
            for j in range(len(residuals)):
                residuals[j] -= step * row[j]
            residuals[i] = _ZERO
