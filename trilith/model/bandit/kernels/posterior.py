"""Assumed density filtering of a logistic regression whose Gaussian posterior is block-diagonal (docs/design/retrieval.md#bandit).

A block is a single weight, or a head with d weights. Rows hold only evidence, without the prior:

- A weight: its information (precision times mean) and its precision.
- A head: its information vector, and then the upper triangle of its precision matrix, row by row.

A solved head is float32[1 + d, d]: the posterior mean, and then the covariance.

An example's logit is a sum of terms, one for each block that it uses, so the logit has a mean and a variance. A field
is one feature or number. The *own* variance counts only the fields that differ between the candidates of a request.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, F64, I64, Int
from trilith.base.jit.decorators import inlined, kernel, out_of_line, with_signature

# The mean of sigmoid(N(m, v)) is about sigmoid(m / sqrt(1 + _PROBIT * v)) (MacKay 1992).
_PROBIT = math.pi / 8
# The fixed-point iterations that undo a fake negative.
_ROUNDS = 12
# The attempts to solve a head. Each multiplies the prior precision of the last one by _RIDGE_GROWTH.
_ATTEMPTS = 20
_RIDGE_GROWTH = 4.0
# The limit on the precision that one weighted example adds, which keeps float32 covariances definite.
_MOST_PRECISION = 100.0
# No example moves its prediction beyond these log odds, however large its weight is.
_LARGEST_LOGIT = 12.0
# Corrections of fake negatives have no curvature that would stop a burst of them, so their limit is lower.
_LARGEST_CORRECTED = 5.0
# The rows of the scratch array `blocks`, which has a column for each block of an example. They hold the mean and the
# variance of the block's term, and a ratio that is 1 unless _undo_negative() sets it.
BLOCK_ROWS = 3
_MEAN, _VARIANCE, _RATIO = range(BLOCK_ROWS)

# The columns of a weight's row, and those of `slopes`.
_INFORMATION, _PRECISION = range(2)
_DERIVATIVE, _FISHER = range(2)


class Terms(NamedTuple):
    """The blocks of n examples. In field f, example i has the entries offsets[f * n + i] : offsets[f * n + i + 1].

    rows, values: The block of each entry, and its multiplier.
    priors: The prior precisions of each field: one for a weight, or d for a head.
    own: 1 for each field that differs between the candidates of a request, and otherwise 0.
    """

    offsets: I64
    rows: I64
    values: F32
    priors: F32
    own: F32


@inlined
def _add_scaled(target: np.ndarray, factor: float | np.floating, source: np.ndarray) -> None:
    for i in range(len(source)):
        target[i] += factor * source[i]


@inlined
def _dot(left: F32, right: F32) -> float:
    total = 0.0
    for i in range(len(left)):
        total += left[i] * right[i]
    return total


@with_signature(matrices="rows priors tags work", cubes="solved")
@kernel
def solve_heads(rows: F32, priors: F32, slots: I64, tags: F32, solved: F32, work: F64) -> None:
    """Write the posterior of head i to solved[slots[i]], unless the slot's tag shows that it is there already.

    priors: float32[heads, d], the diagonal of each head's prior precision.
    tags: float32[slots, 3 d], initially zero. A tag has the information, the first row of the precision matrix and
        the prior of the head that was last solved in its slot.
    work: float64[d + 1, d + 1], scratch.
    """
    d = priors.shape[1]
    for head in range(len(rows)):
        row = rows[head]
        prior = priors[head]
        tag = tags[slots[head]]
        changes = 0

        # Every example changes the information or the precision matrix's first row.
        for i in range(3 * d):
            word = row[i] if i < 2 * d else prior[i - 2 * d]
            changes += int(word != tag[i])
            tag[i] = word

        # A row that expired between a pull and its push can be indefinite, until more evidence arrives.
        for attempt in range(_ATTEMPTS if changes else 0):
            if _invert_precision(row, prior, _RIDGE_GROWTH**attempt, solved[slots[head]], work):
                break


@inlined
def _invert_precision(row: F32, prior: F32, ridge: float, out: F32, work: F64) -> bool:
    """Invert the precision matrix by Gauss-Jordan elimination, and return whether it is positive definite.

    The matrix is the row's evidence plus `ridge` times the diagonal prior. `out` receives the solved head.
    """
    is_definite = True

    # Unpack the row into the augmented matrix [precision | information].
    d = len(prior)
    at = d  # the triangle follows the information vector
    for i in range(d):
        for j in range(i, d):
            work[i, j] = work[j, i] = row[at]
            at += 1
        work[i, i] += ridge * prior[i]
        work[i, d] = row[i]

    # Eliminate in place, which leaves [covariance | mean]. With valid evidence, a pivot is at least its
    # prior. The extra last row of `work` holds a copy of the pivot's row.
    pivot_row = work[d]
    for k in range(d):
        is_definite &= work[k, k] > ridge * prior[k] / 2
        inverse = 1 / work[k, k]
        work[k, k] = 1.0
        for j in range(d + 1):
            pivot_row[j] = work[k, j] = work[k, j] * inverse
        for i in range(d):
            if i != k and work[i, k]:
                factor = work[i, k]
                work[i, k] = 0.0
                _add_scaled(work[i], -factor, pivot_row)

    for i in range(d):
        out[0, i] = work[i, d]
        for j in range(d):
            out[1 + i, j] = work[i, j]
    return is_definite


@out_of_line
def _load_example(
    example: Int,
    weights: Terms,
    sums: F64,
    heads: Terms,
    solved: F32,
    contexts: F32,
    blocks: F64,
    gains: F32,
) -> tuple[int, float, float, float]:
    """Fill `blocks` for one example, and `gains` with each head's covariance times its input.

    Returns the number of blocks, and the logit's mean, variance and own variance.
    """
    n, d = contexts.shape
    context = contexts[example]
    count = 0
    own_variance = 0.0

    # A head's input is x = value * context. It adds mean . x to the logit, with variance x . covariance . x.
    for f in range(len(heads.own)):
        for at in range(heads.offsets[f * n + example], heads.offsets[f * n + example + 1]):
            head = solved[heads.rows[at]]
            value = heads.values[at]
            gain = gains[count]
            for i in range(d):
                gain[i] = 0
            for i in range(d):
                _add_scaled(gain, value * context[i], head[1 + i])
            blocks[_MEAN, count] = value * _dot(head[0], context)
            blocks[_VARIANCE, count] = max(value * _dot(gain, context), 0.0)
            own_variance += heads.own[f] * blocks[_VARIANCE, count]
            count += 1

    # A weight has variance 1 / (prior + precision), and its mean is that variance times its information.
    for f in range(len(weights.own)):
        for at in range(weights.offsets[f * n + example], weights.offsets[f * n + example + 1]):
            row = weights.rows[at]
            value = weights.values[at]
            weight_gain = value / (weights.priors[f] + max(sums[row, _PRECISION], 0.0))
            blocks[_MEAN, count] = weight_gain * sums[row, _INFORMATION]
            blocks[_VARIANCE, count] = weight_gain * value
            own_variance += weights.own[f] * blocks[_VARIANCE, count]
            count += 1

    # The blocks are independent, so their variances add up.
    mean = variance = 0.0
    for k in range(count):
        mean += blocks[_MEAN, k]
        variance += blocks[_VARIANCE, k]
        blocks[_RATIO, k] = 1.0
    return count, mean, variance, own_variance


@with_signature(matrices="sums contexts blocks gains out", cubes="solved")
@kernel
def predict(
    weights: Terms,
    sums: F64,
    heads: Terms,
    solved: F32,
    contexts: F32,
    blocks: F64,
    gains: F32,
    out: F64,
) -> None:
    """Fill `out` (float64[3, n]) with the predictions' log odds, and their total and own standard deviations.

    sums: The rows of the weights.
    contexts: float32[n, d].
    Scratch: blocks, float64[BLOCK_ROWS, most blocks per example]; gains, float32[most heads per example, d].
    """
    for i in range(len(contexts)):
        _, mean, variance, own_variance = _load_example(
            i, weights, sums, heads, solved, contexts, blocks, gains
        )
        shrink = 1 / math.sqrt(1 + _PROBIT * variance)
        out[0, i] = shrink * mean
        out[1, i] = shrink * math.sqrt(variance)
        out[2, i] = shrink * math.sqrt(own_variance)


@inlined
def _shrunk_prediction(mean: float, variance: float) -> tuple[float, float, float]:
    """Return the factor by which uncertainty shrinks the logit, the prediction, and the loss's curvature."""
    shrink = 1 / math.sqrt(1 + _PROBIT * variance)
    probability = 1 / (1 + math.exp(-shrink * mean))
    return shrink, probability, shrink * shrink * probability * (1 - probability)


@inlined
def _undo_negative(mean: float, variance: float, blocks: F64, count: int) -> tuple[float, float]:
    """Return the mean and variance that a negative label would turn into the given ones.

    Sets each block's _RATIO to its variance before that label, divided by its current variance.
    A label turns a block's variance v into v * (1 - curvature * v), and a negative one lowers the mean by
    variance * shrink * probability. Both depend on the earlier state, so this iterates to a fixed point.
    """
    earlier_mean = mean
    probability, curvature = _shrunk_prediction(mean, variance)[1:]
    for _ in range(_ROUNDS):
        variance = 0.0
        for k in range(count):
            blocks[_RATIO, k] = 1 / (1 - curvature * blocks[_VARIANCE, k] * blocks[_RATIO, k])
            variance += blocks[_VARIANCE, k] * blocks[_RATIO, k]
        earlier_mean = mean + variance * probability / math.sqrt(1 + _PROBIT * variance)
        probability, curvature = _shrunk_prediction(earlier_mean, variance)[1:]
    return earlier_mean, variance


@with_signature(matrices="sums contexts blocks gains added slopes", cubes="solved")
@kernel
def train_examples(
    weights: Terms,
    sums: F64,
    heads: Terms,
    solved: F32,
    contexts: F32,
    blocks: F64,
    gains: F32,
    labels: F32,
    importance: F32,
    has_fake_negatives: bool,
    added: F32,
    edges: I64,
    slopes: F64,
) -> None:
    """Train `sums` and `solved` on each example in turn. The first arguments are those of predict().

    importance: Each example's sample weight. Examples of weight 0 are skipped.
    added: The evidence of the heads is added to these rows.
    edges: The bounds of the parts of a head. The weights of a part have one prior variance.
    slopes: float64[priors, 2], for the fields of the weights and then for the parts of each field of heads.
        Accumulates the log likelihood's derivative and Fisher information for the variance's logarithm.

    For a block with input x and gain = covariance @ x, whose term of the logit has mean m and variance v:

        mean        += error * gain
        covariance  -= curvature * outer(gain, gain)
        information += x * (error + curvature * m) / (1 - curvature * v)
        precision   += outer(x, x) * curvature / (1 - curvature * v)

    The last two lines are the first two in natural parameters (Sherman-Morrison). A block's `sensitivity` is the
    derivative of the logit by the logarithm of its prior variance.
    """
    n, d = contexts.shape
    for example in range(n):
        if importance[example] <= 0:
            continue
        count, mean, variance, _ = _load_example(
            example, weights, sums, heads, solved, contexts, blocks, gains
        )

        # With fake negatives, a positive replaces a negative label that was trained on earlier.
        is_correction = has_fake_negatives and labels[example] > 0
        if is_correction:
            mean, variance = _undo_negative(mean, variance, blocks, count)

        # `error` is the log likelihood's derivative by the logit's mean. `by_variance` converts a change of
        # the variance into the change of the mean that has the same effect.
        shrink, probability, curvature = _shrunk_prediction(mean, variance)
        error = shrink * (labels[example] - probability)
        limit = _LARGEST_LOGIT / shrink
        by_variance = -0.5 * _PROBIT * shrink * shrink * mean
        if is_correction:
            # Both labels have the same curvature, so only the difference of their errors remains.
            error = shrink
            curvature = 0.0
            limit = _LARGEST_CORRECTED / shrink + variance * shrink * probability
            by_variance += shrink * probability

        # Apply the sample weight, with the diminishing effect of repeating the example.
        effective_weight = min(importance[example], _MOST_PRECISION / max(curvature, 1e-6))
        effective_weight /= 1 + (effective_weight - 1) * curvature * variance

        # The logit moves by error * variance, which must not take it beyond the limit.
        distance_to_limit = limit - (mean if error > 0 else -mean)
        largest_error = max(distance_to_limit, 0.0) / variance
        error = min(max(effective_weight * error, -largest_error), largest_error)
        curvature = effective_weight * curvature

        # Update the heads. k counts the blocks in the order of _load_example().
        context = contexts[example]
        k = 0
        for f in range(len(heads.own)):
            for at in range(heads.offsets[f * n + example], heads.offsets[f * n + example + 1]):
                head = solved[heads.rows[at]]
                row = added[heads.rows[at]]
                gain = gains[k]
                step = error * blocks[_RATIO, k]
                ratio = blocks[_RATIO, k]
                value = heads.values[at]

                # Accumulate the slopes of the prior variance of each part of this head.
                part_count = len(edges) - 1
                for part in range(part_count):
                    sensitivity = 0.0
                    slope = slopes[len(weights.own) + f * part_count + part]
                    for i in range(edges[part], edges[part + 1]):
                        share = heads.priors[f * d + i] * gain[i]
                        sensitivity += share * (head[0, i] + by_variance * ratio * gain[i])
                    slope[_DERIVATIVE] += step * sensitivity
                    slope[_FISHER] += curvature * sensitivity * sensitivity

                # Update the mean and the information, and then the covariance and the precision, row by row.
                scale = value / (1 - curvature * blocks[_VARIANCE, k])
                triangle_at = d  # where row i of the precision's triangle starts in `row`
                _add_scaled(head[0], np.float32(step), gain)
                _add_scaled(row, np.float32(scale * (step + curvature * blocks[_MEAN, k])), context)
                for i in range(d):
                    _add_scaled(head[1 + i], np.float32(-curvature * gain[i]), gain)
                    factor = np.float32(scale * value * curvature * context[i])
                    _add_scaled(row[triangle_at:], factor, context[i:])
                    triangle_at += d - i
                k += 1

        # Update the single weights, which need only the natural parameters.
        for f in range(len(weights.own)):
            for at in range(weights.offsets[f * n + example], weights.offsets[f * n + example + 1]):
                evidence = sums[weights.rows[at]]
                value = weights.values[at]
                prior = weights.priors[f]
                step = error * blocks[_RATIO, k]
                ratio = blocks[_RATIO, k]

                sensitivity = blocks[_MEAN, k] + by_variance * ratio * blocks[_VARIANCE, k]
                sensitivity *= prior / (prior + max(evidence[_PRECISION], 0.0))
                slopes[f, _DERIVATIVE] += step * sensitivity
                slopes[f, _FISHER] += curvature * sensitivity * sensitivity

                scale = value / (1 - curvature * blocks[_VARIANCE, k])
                evidence[_INFORMATION] += scale * (step + curvature * blocks[_MEAN, k])
                evidence[_PRECISION] += scale * value * curvature
                k += 1
