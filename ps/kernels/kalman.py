"""Batch update rules for the diagonal Kalman filter and for running means.

See ps.optimizers.kalman for their purpose, and ps.kernels.examples for the per-example filter. A row's weights start at
words[w_at], its state at words[s_at], its gradient at grads[g_at], and its hyperparameters at hyper[h_at].

An embedding's weights share one variance, which shrinks as it trains. Below MATURE_VARIANCE * floor, the embedding is
*mature*. Its steps then use a variance of at most `floor`, and any stored excess over `floor` has another meaning: it
is the accumulated evidence that the embedding is out of date.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.sums import add_scaled, sum_of_squares

# Indices into the packed hyperparameters.
KALMAN_WEIGHT = 0  # the initial variance of the linear weight
KALMAN_PRODUCT = 1  # the initial variance of the dot product of two embeddings
KALMAN_FORGETTING = 2  # the variance added per occurrence, in units of the squared initial variance
KALMAN_REDUNDANCY = 3  # the factor by which the linear weight's variance shrinks faster
KALMAN_GAIN_RATE = 4  # the rate at which the gains of per-example training adapt
KALMAN_FIELDS = 5  # the number of rows per example
KALMAN_FLOOR = 6  # the variance floor of embeddings, relative to their initial variance

# The offset of the embedding's variance in a row's state, after the linear weight's variance and trace.
_VECTOR_VARIANCE = 2

_ZERO = np.float32(0.0)
_ONE = np.float32(1.0)
_HALF = np.float32(0.5)
# p (1 - p), the curvature of the logistic loss of one example, is at most this.
_MOST_CURVATURE = np.float32(0.25)
# In multiples of the floor: the variance below which an embedding is mature, and its variance on maturing.
MATURE_VARIANCE, _ON_MATURING = np.float32(4.0), np.float32(2.5)
# A log-likelihood ratio of 6 spans the mature range. At 5, false alarms are four times as frequent.
_RISE_PER_EVIDENCE = np.float32((MATURE_VARIANCE - 1) / 6)
# The floor raises a variance by at most this fraction per example. If examples are very informative, a
# hard floor would make an embedding forget all but the last few.
_LARGEST_RECOVERY = np.float32(5e-4)


@inlined
def kalman_factor_variance(hyper: np.ndarray, h_at: Int, width: Int) -> np.float32:
    """Return the initial variance of each embedding weight in a row of `width` > 1.

    It is chosen so that the dot product of two embeddings has the variance KALMAN_PRODUCT. That product has
    width - 1 terms, each with the square of this variance.
    """
    return np.float32(math.sqrt(load(hyper, h_at + KALMAN_PRODUCT) / np.float32(width - 1)))


@inlined
def step_variance(variance: np.float32, floor: np.float32) -> np.float32:
    """Return the variance that scales an embedding's step, without a mature embedding's evidence of a change.

    A step that grew with this evidence would inflate embeddings if errors alternate in sign, as within a slate.
    """
    return min(variance, floor) if variance < MATURE_VARIANCE * floor else variance


@inlined
def mature_variance(
    variance: np.float32,
    lowered: np.float32,
    alignment: np.float32,
    count: np.float32,
    floor: np.float32,
    initial: np.float32,
) -> np.float32:
    """Return the next variance of a mature embedding, which rises with evidence of a change (docs/design/optimizers.md#drift).

    The height above the floor is a CUSUM statistic (Page 1954) for the hypothesis that half of the embedding
    would predict better. If it leaves the mature range, the variance restarts at half its initial value.

    variance, lowered: The variance before and after the filter's update on `count` examples.
    alignment: The dot product of the gradient and the updated embedding. Before the update, the noise of
        earlier steps would count as evidence.
    """
    # The embedding matures in this step.
    if variance >= MATURE_VARIANCE * floor:
        return min(lowered, _ON_MATURING * floor)

    # The lower bound of the result. A variance below the floor recovers toward it only slowly.
    least = min(lowered * (_ONE + _LARGEST_RECOVERY * count), floor)

    # Halving the embedding saves a loss of s = alignment / 2 to first order, and of s - s^2 / 2 to second order. The
    # latter peaks at s = 1, so s is capped there. A variance below the floor collects no evidence.
    saved = min(_HALF * alignment, _ONE)
    evidence = saved - _HALF * saved * saved if variance >= floor else _ZERO
    raised = max(lowered + _RISE_PER_EVIDENCE * floor * evidence, least)
    return raised if raised < MATURE_VARIANCE * floor else _HALF * initial


@inlined
def kalman_step(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
    count: Int,
) -> None:
    """Apply a diagonal Kalman filter update to a row, given its gradient summed over `count` examples.

    The squared gradient estimates the curvature (Fisher information), capped at 1/4 per example. All rows of
    an example are updated at once, so the step shrinks with the number of fields to avoid overshooting.

    State: The linear weight's variance and trace, then the embedding's variance. Only per-example training
        (ps.kernels.examples) uses the trace.
    """
    # Update the linear weight and its variance.
    prior = load(hyper, h_at + KALMAN_WEIGHT)
    gradient = load(grads, g_at)
    variance = load(words, s_at)
    curvature = min(gradient * gradient, _MOST_CURVATURE * np.float32(count))
    damping = _ONE + load(hyper, h_at + KALMAN_FIELDS) * variance * curvature
    store(words, w_at, load(words, w_at) - variance * gradient / damping)
    lowered = variance / (_ONE + load(hyper, h_at + KALMAN_REDUNDANCY) * variance * curvature)
    process_noise = load(hyper, h_at + KALMAN_FORGETTING) * prior * prior * curvature
    store(words, s_at, min(lowered + process_noise, prior))

    # Update the embedding, whose weights share one variance.
    if width > 1:
        variance = load(words, s_at + _VECTOR_VARIANCE)
        squares = sum_of_squares(grads, g_at + 1, width - 1)
        initial = kalman_factor_variance(hyper, h_at, width)
        floor = load(hyper, h_at + KALMAN_FLOOR) * initial
        rate = step_variance(variance, floor)
        scale = rate / (damping + rate * squares)
        add_scaled(words, w_at + 1, -scale, grads, g_at + 1, width - 1)

        lowered = variance / (_ONE + rate * squares / np.float32(width - 1))
        if lowered < MATURE_VARIANCE * floor:
            alignment = _ZERO
            for i in range(1, width):
                alignment += load(words, w_at + i) * load(grads, g_at + i)
            examples = np.float32(count)
            lowered = mature_variance(variance, lowered, alignment, examples, floor, initial)
        store(words, s_at + _VECTOR_VARIANCE, lowered)


@inlined
def update_mean(
    words: np.ndarray,
    w_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Update a row's running means.

    The row consists of groups of `group_width` floats: a count of examples, and then their means. `grads` has the same
    layout, with the counts and means of one batch. A count stops at `horizon`, so that old examples fade. Each mean
    starts at `initial_mean`, with the weight of `prior_count` examples.
    """
    group_width = np.int64(load(hyper, h_at))
    horizon = load(hyper, h_at + 1)
    prior_count = load(hyper, h_at + 2)
    initial_mean = load(hyper, h_at + 3)

    for at in range(0, width, group_width):
        batch_count = load(grads, g_at + at)
        if batch_count <= _ZERO:
            continue
        count = load(words, w_at + at)
        share = batch_count / (count + batch_count + prior_count)
        for i in range(at + 1, at + group_width):
            mean = load(words, w_at + i) if count > _ZERO else initial_mean
            store(words, w_at + i, mean + share * (load(grads, g_at + i) - mean))
        store(words, w_at + at, min(count + batch_count, horizon))
