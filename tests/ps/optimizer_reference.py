"""The optimizers as their papers write them: float64, one coordinate or one row at a time.

Independent of ps.kernels.optimize: no shared code, no packed hyperparameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from trilith.base.arrays import F64
from trilith.ps.optimizers import (
    AdaGrad,
    Adam,
    FtrlProximal,
    GroupLassoFtrl,
    Kalman,
    Momentum,
    Optimizer,
    RowwiseAdaGrad,
    Sgd,
    SplitAdaGrad,
)

Step = Callable[[F64], F64]


def sgd(spec: Sgd, start: F64) -> Step:
    w = start.copy()

    def step(g: F64) -> F64:
        w[:] = w - spec.learning_rate * g
        return w

    return step


def momentum(spec: Momentum, start: F64) -> Step:
    """Sutskever et al. 2013, as in PyTorch's SGD with dampening 0."""
    w, v = start.copy(), np.zeros_like(start)

    def step(g: F64) -> F64:
        v[:] = spec.momentum * v + g
        w[:] = w - spec.learning_rate * (g + spec.momentum * v if spec.nesterov else v)
        return w

    return step


def adagrad(spec: AdaGrad, start: F64) -> Step:
    """Duchi, Hazan and Singer 2011, section 1.1, diagonal G_t."""
    w, a = start.copy(), np.full_like(start, spec.initial_accumulator)

    def step(g: F64) -> F64:
        a[:] = a + g**2 - spec.decay * (a - spec.initial_accumulator)
        w[:] = w - spec.learning_rate * g / (np.sqrt(a) + spec.epsilon)
        return w

    return step


def rowwise_adagrad(spec: RowwiseAdaGrad, start: F64) -> Step:
    """Mudigere et al. 2022, section 4.1.4: one moment a row, the mean of squares."""
    w, a = start.copy(), spec.initial_accumulator

    def step(g: F64) -> F64:
        nonlocal a
        a += float(np.mean(g**2)) - spec.decay * (a - spec.initial_accumulator)
        w[:] = w - spec.learning_rate * g / (math.sqrt(a) + spec.epsilon)
        return w

    return step


def split_adagrad(spec: SplitAdaGrad, start: F64) -> Step:
    """AdaGrad in which each weight of the vector adds the mean of the vector's squared gradients."""
    w = start.copy()
    a = np.full_like(start, spec.initial_accumulator)
    vector = slice(spec.linear_weights, None)

    def step(g: F64) -> F64:
        squares = g**2
        if squares[vector].size:
            squares[vector] = squares[vector].mean()
        a[:] = a + squares - spec.decay * (a - spec.initial_accumulator)
        w[:] = w - spec.learning_rate * g / (np.sqrt(a) + spec.epsilon)
        return w

    return step


def adam(spec: Adam, start: F64) -> Step:
    """Kingma and Ba 2015, Algorithm 1."""
    w, m, v = start.copy(), np.zeros_like(start), np.zeros_like(start)
    t = 0

    def step(g: F64) -> F64:
        nonlocal t
        t += 1
        m[:] = spec.beta1 * m + (1 - spec.beta1) * g
        v[:] = spec.beta2 * v + (1 - spec.beta2) * g**2
        m_hat = m / (1 - spec.beta1**t)
        v_hat = v / (1 - spec.beta2**t)
        w[:] = w - spec.learning_rate * m_hat / (np.sqrt(v_hat) + spec.epsilon)
        return w

    return step


def ftrl(spec: FtrlProximal, start: F64) -> Step:
    """McMahan et al. 2013, Algorithm 1, coordinate by coordinate.

    The regulariser of weight beta / alpha, there centred at 0, is centred at the start.
    """
    w, n = start.copy(), np.zeros_like(start)
    z = -spec.beta / spec.alpha * start

    def step(g: F64) -> F64:
        for i in range(len(w)):
            sigma = (math.sqrt(n[i] + g[i] ** 2) - math.sqrt(n[i])) / spec.alpha
            z[i] += g[i] - sigma * w[i]
            n[i] += g[i] ** 2
            if abs(z[i]) <= spec.l1:
                w[i] = 0.0
            else:
                curvature = (spec.beta + math.sqrt(n[i])) / spec.alpha + spec.l2
                w[i] = -(z[i] - math.copysign(spec.l1, z[i])) / curvature
        return w

    return step


def group_lasso_ftrl(spec: GroupLassoFtrl, start: F64) -> Step:
    """Yue et al. 2021, the Group AdaGrad update, with z and n accumulated as in McMahan's."""
    w, n = start.copy(), np.zeros_like(start)
    z = -spec.beta / spec.alpha * start

    def step(g: F64) -> F64:
        sigma = (np.sqrt(n + g**2) - np.sqrt(n)) / spec.alpha
        z[:] = z + g - sigma * w
        n[:] = n + g**2
        s = np.where(np.abs(z) <= spec.l1, 0.0, spec.l1 * np.sign(z) - z)
        norm, bar = float(np.linalg.norm(s)), math.sqrt(len(w)) * spec.group_l21
        kept = 0.0 if norm <= bar else 1.0 - bar / norm
        w[:] = kept * s / ((spec.beta + np.sqrt(n)) / spec.alpha + spec.l2)
        return w

    return step


def embedding_rate(spec, initial, variance):
    """Return the variance that scales an embedding's step."""
    floor = spec.variance_floor * initial
    return floor if floor < variance < 4 * floor else variance


def embedding_variance(spec, initial, before, lowered, alignment, count=1):
    """Return an embedding's variance after a step that lowered it (docs/design/optimizers.md#drift)."""
    floor = spec.variance_floor * initial
    if before >= 4 * floor:
        return lowered if lowered >= 4 * floor else min(lowered, 2.5 * floor)
    least = min(lowered * (1 + count / 2_000), floor)
    if before < floor:
        return least
    saved = min(alignment / 2, 1)
    evidence = 6 * (lowered - floor) / (3 * floor) + saved - saved**2 / 2
    return initial / 2 if evidence >= 6 else max(floor + 3 * floor * evidence / 6, least)


def kalman(spec: Kalman, start: F64, count: int = 1) -> Step:
    """Gradients summed over `count` examples of `fields` weights each; see ps.optimizers.kalman.

    The loss of an example curves by p (1 - p), at most 1/4, and on the average by its squared gradient.
    """
    w = start.copy()
    first = spec.variance / spec.fields
    pairs = max(spec.fields * (spec.fields - 1) / 2, 1)
    faster = max(1.0, 1.0 + spec.redundancy * (spec.fields - 2))
    variance = first
    others = initial = math.sqrt(spec.interaction / pairs / max(len(w) - 1, 1))

    def step(g: F64) -> F64:
        nonlocal variance, others
        curvature = min(g[0] ** 2, count / 4)
        damping = 1 + spec.fields * variance * curvature
        w[0] -= variance / damping * g[0]
        squares = float(g[1:] @ g[1:])
        rate = embedding_rate(spec, initial, others)
        w[1:] -= rate / (damping + rate * squares) * g[1:]
        forgotten = spec.forgetting / spec.fields * first**2 * curvature
        variance = min(variance / (1 + faster * variance * curvature) + forgotten, first)
        lowered = others / (1 + rate * squares / max(len(w) - 1, 1))
        others = embedding_variance(spec, initial, others, lowered, float(g[1:] @ w[1:]), count)
        return w

    return step


def reference(spec: Optimizer, start: F64) -> Step:
    """A function that takes gradients one after the other and returns the weights."""
    match spec:
        case Sgd():
            return sgd(spec, start)
        case Momentum():
            return momentum(spec, start)
        case AdaGrad():
            return adagrad(spec, start)
        case RowwiseAdaGrad():
            return rowwise_adagrad(spec, start)
        case SplitAdaGrad():
            return split_adagrad(spec, start)
        case Adam():
            return adam(spec, start)
        case GroupLassoFtrl():
            return group_lasso_ftrl(spec, start)
        case FtrlProximal():
            return ftrl(spec, start)
        case Kalman():
            return kalman(spec, start)
    raise AssertionError(f"no reference for {spec}")
