"""The steps of a diagonal Kalman filter on the gradients of a batch, and of running means.

ps.optimizers.kalman says what they are for; ps.kernels.examples has the filter example by example.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.sums import sum_of_squares

# Places in the packed hyperparameters: first variances, of the first weight of a row and of products of vectors; what
# an occurrence adds to a variance, in squares of the first; how much faster variances fall; rate of gains; how
# many rows make an example.
(
    KALMAN_WEIGHT,
    KALMAN_PRODUCT,
    KALMAN_FORGETTING,
    KALMAN_REDUNDANCY,
    KALMAN_GAIN_RATE,
    KALMAN_FIELDS,
) = range(6)

_ZERO = np.float32(0.0)
_ONE = np.float32(1.0)
# p (1 - p), the curvature of the logistic loss of one example, is at most this.
_MOST_CURVATURE = np.float32(0.25)


@inlined
def kalman_factor_variance(hyper: np.ndarray, h_at: Int, width: Int) -> np.float32:
    """What the weights of a row behind its first vary by at first, in a row of `width`, above 1.

    The product of two vectors of d such weights then varies by KALMAN_PRODUCT.
    """
    return np.float32(math.sqrt(load(hyper, h_at + KALMAN_PRODUCT) / np.float32(width - 1)))


@inlined
def kalman(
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
    """The gradients of `count` examples at once, none of which saw what the others taught.

    The squared gradient stands for the curvature, which it is on the average (Fisher), and a logistic loss
    has at most 1/4 an example. The other rows of these examples take the same step, all of them together no
    further than the examples ask: so the gain falls with their number too.

    State: variance and trace of the first weight, variance of the others. The trace is for learning by
    example (ps.kernels.examples).
    """
    first = load(hyper, h_at + KALMAN_WEIGHT)
    gradient = load(grads, g_at)
    variance = load(words, s_at)
    curvature = min(gradient * gradient, _MOST_CURVATURE * np.float32(count))
    together = _ONE + load(hyper, h_at + KALMAN_FIELDS) * variance * curvature
    store(words, w_at, load(words, w_at) - variance * gradient / together)
    lowered = variance / (_ONE + load(hyper, h_at + KALMAN_REDUNDANCY) * variance * curvature)
    added = load(hyper, h_at + KALMAN_FORGETTING) * first * first * curvature
    store(words, s_at, min(lowered + added, first))
    if width > 1:
        variance = load(words, s_at + 2)
        squares = sum_of_squares(grads, g_at + 1, width - 1)
        scale = variance / (together + variance * squares)
        for i in range(1, width):
            store(words, w_at + i, load(words, w_at + i) - scale * load(grads, g_at + i))
        store(words, s_at + 2, variance / (_ONE + variance * squares / np.float32(width - 1)))


@inlined
def running_mean(
    words: np.ndarray,
    w_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Groups of a count and means; the gradient has those of a batch. A group of none changes nothing."""
    group = np.int64(load(hyper, h_at))
    horizon = load(hyper, h_at + 1)
    prior = load(hyper, h_at + 2)
    start = load(hyper, h_at + 3)
    for at in range(0, width, group):
        more = load(grads, g_at + at)
        if more <= _ZERO:
            continue
        count = load(words, w_at + at)
        share = more / (count + more + prior)
        for i in range(at + 1, at + group):
            mean = load(words, w_at + i) if count > _ZERO else start
            store(words, w_at + i, mean + share * (load(grads, g_at + i) - mean))
        store(words, w_at + at, min(count + more, horizon))
