"""The prior variances of the bandit's weights and heads, which it fits to the stream (empirical Bayes).

A dense variable of priors has a pair for each variance: its logarithm, relative to its initial value, and the
accumulator that scales its steps.

The pairs lie side by side, in one row per field (a feature or number). A field of single weights has one pair. A head,
which is a vector of weights for the context vector, has one for each of its three parts.

Fields divide an initial variance by their number of *peers*. These are the fields that share the variance, and that
were added to the model in the same generation or earlier (model.bandit.generations).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.model.bandit.generations import count_peers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, F64

PRIOR_WIDTH = 2
# The columns of `slopes`: the log likelihood's derivative by a variance's logarithm, and its Fisher information.
DERIVATIVE, INFORMATION = range(2)

# The initial prior variances of the logit, which the fields of a role divide among them.
_ROLE_VARIANCES = {
    "bias": 4.0,
    "offset": 0.5,
    "context": 0.3,
    "item": 0.2,
    "attribute": 0.3,
    "cross": 1.0,
    "statistic": 0.1,
}
# The same for a head's constant, linear and Fourier parts. An ID's own weight already serves as its head's constant.
_HEAD_VARIANCES = (0.01, 0.5, 0.5)
_CONTEXT_HEAD_VARIANCES = (0.5, 0.5, 0.5)

# The learning rate of the logarithms, their largest step, and the accumulator at which steps stop shrinking.
_LEARNING_RATE = 0.7
_LARGEST_STEP = 2
_MOST_INFORMATION = 1e4
# The bounds of the logarithms. Pending fake negatives bias them downward, which would end the exploration.
_LOWEST = -5.0
_LOWEST_WITH_FAKES = -1.0
_HIGHEST = 5.0
# Heads round the logarithms to this step, because each change makes replicas solve all heads again.
_ROUNDING = 0.25


def initial_weight_variances(roles: Sequence[str], generations: Sequence[int]) -> F32:
    """Return each field's share of the initial prior variance of its role."""
    variances = np.empty(len(roles), np.float32)
    for role, variance in _ROLE_VARIANCES.items():
        fields = [index for index, field_role in enumerate(roles) if field_role == role]
        peers = count_peers([generations[index] for index in fields])
        variances[fields] = variance / np.array(peers)
    return variances


def initial_head_variances(generations: Sequence[int], context_head: int) -> F32:
    """Return the initial variances of the heads' parts, as float32[fields, 3].

    generations: Those of all fields except the context head, whose row is inserted at the index `context_head`.
    """
    peers = np.array(count_peers(generations), np.float32)
    shares = np.array(_HEAD_VARIANCES, np.float32) / peers[:, None]
    return np.insert(shares, context_head, _CONTEXT_HEAD_VARIANCES, axis=0)


def weight_precisions(variable: F32, initial_variances: F32) -> F32:
    """Return the current prior precision of each field of weights."""
    precisions = np.exp(-_log_variances(variable)[:, 0]) / initial_variances
    return precisions.astype(np.float32)


def head_precisions(variable: F32, initial_variances: F32) -> F32:
    """Return the current prior precisions of the heads' parts, as float32[fields, 3]."""
    steps = np.rint(_log_variances(variable) / _ROUNDING)
    precisions = np.exp(-_ROUNDING * steps) / initial_variances
    return cast("F32", precisions)  # NumPy's stubs infer float64


def prior_gradients(slopes: F64, variable: F32, *, has_fake_negatives: bool) -> F32:
    """Return the negated changes of a variable of priors. `slopes` has a row for each variance.

    The result is negated because shards subtract it, by SGD at rate 1.

    This is AdaGrad with the Fisher information as its accumulator. Squared gradients would slow the heads'
    priors down, because the gradients of fake negatives and of their corrections cancel only across batches.
    """
    logarithms, accumulated = variable.reshape(-1, PRIOR_WIDTH).T
    information = slopes[:, INFORMATION]
    steps = _LEARNING_RATE * slopes[:, DERIVATIVE] / np.sqrt(1 + accumulated + information)
    steps = np.clip(steps, -_LARGEST_STEP, _LARGEST_STEP)

    # A step stops at a bound. A logarithm that is already beyond one moves no further out.
    lowest = _LOWEST_WITH_FAKES if has_fake_negatives else _LOWEST
    least_steps = np.minimum(lowest - logarithms, 0)
    greatest_steps = np.maximum(_HIGHEST - logarithms, 0)
    steps = np.clip(steps, least_steps, greatest_steps)

    is_accumulating = accumulated < _MOST_INFORMATION
    changes = np.stack([steps, information * is_accumulating], axis=1)
    return -changes.astype(np.float32).reshape(variable.shape)


def _log_variances(variable: F32) -> F32:
    """Return the logarithms of prior variances within their bounds, which concurrent steps can overshoot."""
    bounded: F32 = np.minimum(np.maximum(variable[:, ::PRIOR_WIDTH], _LOWEST), _HIGHEST)
    return bounded
