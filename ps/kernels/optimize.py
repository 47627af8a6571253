"""Row update rules: one function per optimizer, and a dispatcher.

All functions work on flat float32 memory. A row's weights are words[w_at:w_at + width], and its state starts
at words[s_at]. Its gradient is grads[g_at:g_at + width], and its packed hyperparameters (ps.optimizers) are
hyper[h_at:h_at + HYPER_WIDTH]. All arithmetic is float32 in a fixed order, so updates are deterministic. With
|gradient| <= 1e15 and valid hyperparameters, no step yields NaN.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.kalman import (
    KALMAN_WEIGHT,
    kalman_factor_variance,
    kalman_step,
    update_mean,
)
from trilith.ps.kernels.sums import sum_of_squares

SGD = 0
MOMENTUM = 1
ADAGRAD = 2
ROWWISE_ADAGRAD = 3
ADAM = 4
FTRL_PROXIMAL = 5
GROUP_LASSO_FTRL = 6
KALMAN = 7
RUNNING_MEAN = 8
SPLIT_ADAGRAD = 9

HYPER_WIDTH = 8  # packed hyperparameters of a row; Adam fills them all

_ZERO = np.float32(0.0)
_ONE = np.float32(1.0)
# Clamps sums of squares, because inf - inf would be NaN.
_LARGEST = np.finfo(np.float32).max
# Prevents 0 / 0 when both numbers vanish.
_TINY = np.finfo(np.float32).tiny
# Without gradients, a moving average decays into subnormal numbers, which are about 100 times slower on CPUs.
# Below this threshold it no longer moves any weight, so it is flushed to zero.
_NEGLIGIBLE = np.float32(1e-30)
# float32 counts exactly up to here; by then every bias correction is 1.
_LAST_STEP = np.float32(2**24)


@inlined
def _flush_to_zero(mean: np.float32) -> np.float32:
    """Return a moving average, flushed to zero if it is negligible."""
    return mean if abs(mean) > _NEGLIGIBLE else _ZERO


@inlined
def _apply_sgd(
    words: np.ndarray,
    w_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    rate = load(hyper, h_at)
    for i in range(width):
        store(words, w_at + i, load(words, w_at + i) - rate * load(grads, g_at + i))


@inlined
def _apply_momentum(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an SGD step with classical or Nesterov momentum. The state is each weight's velocity."""
    rate = load(hyper, h_at)
    momentum = load(hyper, h_at + 1)
    nesterov = load(hyper, h_at + 2) != _ZERO
    for i in range(width):
        gradient = load(grads, g_at + i)
        velocity = _flush_to_zero(momentum * load(words, s_at + i) + gradient)
        store(words, s_at + i, velocity)
        step = gradient + momentum * velocity if nesterov else velocity
        store(words, w_at + i, load(words, w_at + i) - rate * step)


@inlined
def _next_sum_of_squares(
    squares: np.float32, added: np.float32, initial: np.float32, decay: np.float32
) -> np.float32:
    """Return AdaGrad's next sum of squares. It decays toward its initial value, which bounds the step size."""
    return min(squares + (added - decay * _flush_to_zero(squares - initial)), _LARGEST)


@inlined
def _apply_adagrad(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an AdaGrad step. The state is each weight's sum of squared gradients."""
    rate = load(hyper, h_at)
    initial = load(hyper, h_at + 1)
    epsilon = load(hyper, h_at + 2)
    decay = load(hyper, h_at + 3)
    for i in range(width):
        gradient = load(grads, g_at + i)
        squares = _next_sum_of_squares(load(words, s_at + i), gradient * gradient, initial, decay)
        store(words, s_at + i, squares)
        step = rate * gradient / (math.sqrt(squares) + epsilon)
        store(words, w_at + i, load(words, w_at + i) - step)


@inlined
def _apply_rowwise_adagrad(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an AdaGrad step with one sum of squares for the whole row."""
    mean_square = sum_of_squares(grads, g_at, width) / np.float32(width)
    initial = load(hyper, h_at + 1)
    decay = load(hyper, h_at + 3)
    squares = _next_sum_of_squares(load(words, s_at), mean_square, initial, decay)
    store(words, s_at, squares)

    rate = load(hyper, h_at)
    epsilon = load(hyper, h_at + 2)
    scale = math.sqrt(squares) + epsilon
    for i in range(width):
        step = rate * load(grads, g_at + i) / scale
        store(words, w_at + i, load(words, w_at + i) - step)


@inlined
def _linear_weight_count(hyper: np.ndarray, h_at: Int) -> Int:
    """Return the number of leading weights that have their own sums of squares in split AdaGrad."""
    return np.int64(load(hyper, h_at + 4))


@inlined
def _apply_split_adagrad(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an AdaGrad step. The state is a sum of squares for each linear weight, and then one for the vector."""
    linear = min(_linear_weight_count(hyper, h_at), width)
    _apply_adagrad(words, w_at, s_at, linear, grads, g_at, hyper, h_at)

    dim = width - linear
    if dim > 0:
        _apply_rowwise_adagrad(
            words, w_at + linear, s_at + linear, dim, grads, g_at + linear, hyper, h_at
        )


@inlined
def _apply_adam(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an Adam step. The state is the first moments, the second moments and the row's step count."""
    v_at = s_at + width
    step_at = v_at + width
    step = min(load(words, step_at) + _ONE, _LAST_STEP)
    store(words, step_at, step)

    rate = load(hyper, h_at)
    beta1 = load(hyper, h_at + 1)
    beta2 = load(hyper, h_at + 2)
    epsilon = load(hyper, h_at + 3)
    rest1 = load(hyper, h_at + 4)  # 1 - beta1, rounded once
    rest2 = load(hyper, h_at + 5)
    # Compute the bias corrections 1 / (1 - beta^step) from log(beta), because powers of a beta near 1 lose precision.
    log_beta1 = load(hyper, h_at + 6)
    unbias1 = np.float32(-1.0 / math.expm1(np.float64(step) * log_beta1))
    log_beta2 = load(hyper, h_at + 7)
    unbias2 = np.float32(-1.0 / math.expm1(np.float64(step) * log_beta2))

    for i in range(width):
        gradient = load(grads, g_at + i)
        m = _flush_to_zero(beta1 * load(words, s_at + i) + rest1 * gradient)
        v = _flush_to_zero(beta2 * load(words, v_at + i) + rest2 * (gradient * gradient))
        store(words, s_at + i, m)
        store(words, v_at + i, v)
        delta = rate * (m * unbias1) / (math.sqrt(v * unbias2) + epsilon)
        store(words, w_at + i, load(words, w_at + i) - delta)


@inlined
def _ftrl_accumulate(
    weight: np.float32,
    z: np.float32,
    n: np.float32,
    gradient: np.float32,
    alpha: np.float32,
) -> tuple[np.float32, np.float32]:
    """Return FTRL's updated accumulators z and n. Sigma is computed from the rounded n, to keep z unbiased."""
    n_new = min(n + gradient * gradient, _LARGEST)
    # (sqrt(n_new) - sqrt(n)) / alpha, without the cancellation
    sum_of_roots = np.float32(math.sqrt(n_new)) + np.float32(math.sqrt(n))
    sigma = (n_new - n) / max(sum_of_roots, _TINY) / alpha
    return z + gradient - sigma * weight, n_new


@inlined
def ftrl_step(
    weight: np.float32,
    z: np.float32,
    n: np.float32,
    gradient: np.float32,
    hyper: np.ndarray,
    h_at: Int,
) -> tuple[np.float32, np.float32, np.float32]:
    """Return the new (weight, z, n) of one coordinate after an FTRL-Proximal step.

    The hyperparameters are alpha, beta, l1 and l2, and the new weight is
    -sign(z) * max(|z| - l1, 0) / ((beta + sqrt(n)) / alpha + l2).
    """
    alpha = load(hyper, h_at)
    z, n = _ftrl_accumulate(weight, z, n, gradient, alpha)
    beta = load(hyper, h_at + 1)
    l1 = load(hyper, h_at + 2)
    l2 = load(hyper, h_at + 3)
    denominator = (beta + math.sqrt(n)) / alpha + l2
    size = max(abs(z) - l1, _ZERO) / denominator
    # 0 - size, not -size: a pruned weight is +0
    return _ZERO - size if z > _ZERO else size, z, n


@inlined
def _apply_ftrl_proximal(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an FTRL-Proximal step. The state is z for each coordinate, then n for each coordinate."""
    n_at = s_at + width
    for i in range(width):
        weight, z, n = ftrl_step(
            load(words, w_at + i),
            load(words, s_at + i),
            load(words, n_at + i),
            load(grads, g_at + i),
            hyper,
            h_at,
        )
        store(words, w_at + i, weight)
        store(words, s_at + i, z)
        store(words, n_at + i, n)


@inlined
def _apply_group_lasso_ftrl(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    grads: np.ndarray,
    g_at: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Apply an FTRL step with a group lasso penalty on the whole row. The state is as in FTRL-Proximal."""
    n_at = s_at + width
    alpha = load(hyper, h_at)
    beta = load(hyper, h_at + 1)
    l1 = load(hyper, h_at + 2)
    l2 = load(hyper, h_at + 3)

    for i in range(width):
        z, n = _ftrl_accumulate(
            load(words, w_at + i),
            load(words, s_at + i),
            load(words, n_at + i),
            load(grads, g_at + i),
            alpha,
        )
        store(words, s_at + i, z)
        store(words, n_at + i, n)
        shrunk = max(abs(z) - l1, _ZERO)
        # Store the L1-shrunk -z temporarily in the weights.
        store(words, w_at + i, _ZERO - shrunk if z > _ZERO else shrunk)

    # Shrink the row's norm by the group penalty times sqrt(width), or prune the row.
    norm = math.sqrt(sum_of_squares(words, w_at, width))
    group_penalty = load(hyper, h_at + 4)
    threshold = group_penalty * np.float32(math.sqrt(np.float32(width)))
    kept = _ONE - threshold / norm if norm > threshold else _ZERO
    for i in range(width):
        curvature = (beta + math.sqrt(load(words, n_at + i))) / alpha + l2
        # + 0 turns -0 into +0 where the group is pruned
        store(words, w_at + i, load(words, w_at + i) * kept / curvature + _ZERO)


@inlined
def _fill(words: np.ndarray, at: Int, count: Int, value: np.float32) -> None:
    for i in range(at, at + count):
        store(words, i, value)


@inlined
def _init_ftrl(
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Initialize a row's FTRL state so that regularization pulls toward the initial weights, not zero."""
    # With z = -weight * beta / alpha and no penalties, ftrl_step() reproduces the weight.
    alpha = load(hyper, h_at)
    beta = load(hyper, h_at + 1)
    stiffness = beta / alpha
    for i in range(width):
        store(words, s_at + i, _ZERO - stiffness * load(words, w_at + i))
        store(words, s_at + width + i, _ZERO)


@inlined
def init_state(
    kind: Int,
    words: np.ndarray,
    w_at: Int,
    s_at: Int,
    width: Int,
    hyper: np.ndarray,
    h_at: Int,
) -> None:
    """Write a new row's optimizer state at words[s_at]. Its initial weights must already be written."""
    if kind == MOMENTUM:
        _fill(words, s_at, width, _ZERO)
    elif kind == ADAGRAD:  # all kinds of AdaGrad start at their initial sum of squares
        _fill(words, s_at, width, load(hyper, h_at + 1))
    elif kind == ROWWISE_ADAGRAD:
        store(words, s_at, load(hyper, h_at + 1))
    elif kind == SPLIT_ADAGRAD:
        _fill(words, s_at, _linear_weight_count(hyper, h_at) + 1, load(hyper, h_at + 1))
    elif kind == ADAM:  # two moments per weight, and the step count
        _fill(words, s_at, 2 * width + 1, _ZERO)
    elif kind == FTRL_PROXIMAL or kind == GROUP_LASSO_FTRL:
        _init_ftrl(words, w_at, s_at, width, hyper, h_at)
    elif kind == KALMAN:  # the linear weight's variance and trace, and the embedding's variance
        store(words, s_at, load(hyper, h_at + KALMAN_WEIGHT))
        store(words, s_at + 1, _ZERO)
        if width > 1:
            store(words, s_at + 2, kalman_factor_variance(hyper, h_at, width))


@inlined
def apply_gradient(
    kind: Int,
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
    """Apply one step of the optimizer `kind` to a row, given its gradient summed over `count` examples."""
    if kind == ROWWISE_ADAGRAD:
        _apply_rowwise_adagrad(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == ADAGRAD:
        _apply_adagrad(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == SPLIT_ADAGRAD:
        _apply_split_adagrad(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == FTRL_PROXIMAL:
        _apply_ftrl_proximal(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == ADAM:
        _apply_adam(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == SGD:
        _apply_sgd(words, w_at, width, grads, g_at, hyper, h_at)
    elif kind == MOMENTUM:
        _apply_momentum(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == GROUP_LASSO_FTRL:
        _apply_group_lasso_ftrl(words, w_at, s_at, width, grads, g_at, hyper, h_at)
    elif kind == KALMAN:
        kalman_step(words, w_at, s_at, width, grads, g_at, hyper, h_at, count)
    elif kind == RUNNING_MEAN:
        update_mean(words, w_at, width, grads, g_at, hyper, h_at)
