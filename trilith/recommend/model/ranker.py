"""The ranker: a small network that orders candidates by their sources' inputs, and knows no IDs.

It trains with a softmax over the candidates of a request. A worker takes several AdaGrad steps on its copy of the
parameters, and pushes their change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.model import DenseShape
from trilith.ps.optimizers import Sgd
from trilith.recommend.model.kernels.inputs import shift_and_divide

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64
    from trilith.recommend.model.candidates import RankerInput

RANKER = "ranker"
# The requests of one optimizer step.
STEP_REQUESTS = 8
_HIDDEN = 64
_LEARNING_RATE = np.float32(0.1)
_INITIAL_DEVIATION = 0.2
# The initial and smallest value of AdaGrad's sums of squared gradients.
_FIRST_SQUARES = 0.1
# Old gradients fade, so that the ranker keeps adapting.
_SQUARES_DECAY = np.float32(0.9999)
# The softmax limits its exponents, so that no probability underflows.
_LOWEST_EXPONENT = -30


class Ranker:
    """A linear model plus one hidden ReLU layer. Its dense variable has two rows, and one more for each input.

    A row holds an input's hidden weights and linear weight, and then their sums of squared gradients. The first
    row is the output layer, and the second the hidden layer's bias. The scaled inputs `x` begin with a row of ones, so
    row i of `x` is multiplied by row 1 + i of the variable.
    """

    def __init__(self, inputs: Sequence[RankerInput]) -> None:
        self._names = [feature.name for feature in inputs]
        self._is_optional = np.array([False, False, *(feature.is_optional for feature in inputs)])

        # The shifts and divisors that compute (log2(value + floor) - middle) / scale.
        settings = np.array(
            [(feature.floor, feature.middle, feature.scale) for feature in inputs], np.float32
        )
        floors, centers, scales = settings.T.copy()
        self._before_log = floors, np.ones_like(floors)
        self._after_log = -centers, scales

    def dense_shape(self, seed: int) -> DenseShape:
        initial = np.zeros((2 + len(self._names), 2, _HIDDEN + 1), np.float32)
        weights = initial[:, 0]
        squares = initial[:, 1]

        random = np.random.default_rng(seed)
        drawn = np.flatnonzero(~self._is_optional)
        weights[drawn, :_HIDDEN] = random.normal(0, _INITIAL_DEVIATION, (len(drawn), _HIDDEN))
        weights[0] /= 2  # the output layer
        squares[:] = _FIRST_SQUARES

        flat = initial.reshape(len(initial), -1)
        row_parts = (("", 2), *((name, 1) for name in self._names))
        parts = (row_parts, None)
        # The worker runs AdaGrad itself, so the shard applies the pushed change at the rate 1.
        return DenseShape(flat.shape, parts=parts, optimizer=Sgd(learning_rate=1.0), initial=flat)

    def scale(self, x: F32) -> None:
        """Turn raw inputs into the network's, in place. x: Contiguous float32[1 + inputs, n], whose first row becomes 1."""
        raw = x[1:]
        shift_and_divide(raw, *self._before_log)
        np.log2(raw, out=raw)  # NumPy's logarithm is vectorized
        shift_and_divide(raw, *self._after_log)
        x[0] = 1

    def scores(self, parameters: F32, x: F32) -> F32:
        """Return the candidates' scores, given their scaled inputs."""
        return self._forward(parameters, x)[0]

    def train(self, parameters: F32, x: F32, offsets: I64, targets: I64, weights: F32) -> F32:
        """Take steps on some requests, in place, and return the scores from before each request's step.

        offsets: Where each request's candidates begin, and the end. weights: The weight of each request.
        targets: The index of the candidate that each user chose, or -1 if it is no candidate.
        """
        scores = np.empty(x.shape[1], np.float32)
        for first in range(0, len(targets), STEP_REQUESTS):
            requests = slice(first, first + STEP_REQUESTS)
            bounds = offsets[first : first + STEP_REQUESTS + 1]
            candidates = slice(bounds[0], bounds[-1])
            scores[candidates], activations = self._forward(parameters, x[:, candidates])

            has_target = targets[requests] >= 0
            if has_target.any():
                # The gradient of the cross-entropy is the softmax minus the one-hot target.
                dscores = softmax(scores[candidates], bounds - bounds[0])
                dscores[targets[requests][has_target] - bounds[0]] -= 1
                dscores *= np.repeat(weights[requests] * has_target, np.diff(bounds))
                self._adagrad_step(parameters, x[:, candidates], activations, dscores)
        return scores

    def _forward(self, parameters: F32, x: F32) -> tuple[F32, F32]:
        """Return the scores, and float32[_HIDDEN + 1, n] with the hidden units followed by the linear term."""
        activations = parameters[1:, : _HIDDEN + 1].T @ x
        hidden = np.maximum(activations[:_HIDDEN], 0, out=activations[:_HIDDEN])
        return parameters[0, :_HIDDEN] @ hidden + activations[_HIDDEN], activations

    def _adagrad_step(self, parameters: F32, x: F32, activations: F32, dscores: F32) -> None:
        """Apply one AdaGrad step. This overwrites `activations`, the second result of _forward()."""
        weights = parameters[:, : _HIDDEN + 1]
        squares = parameters[:, _HIDDEN + 1 :]

        gradient = np.zeros_like(weights)
        gradient[0, :_HIDDEN] = activations[:_HIDDEN] @ dscores
        # Replace the activations by their derivatives: 0 or 1 for a ReLU, and 1 for the linear term.
        np.greater(activations, 0, out=activations, casting="unsafe")
        activations[_HIDDEN] = 1
        gradient[1:] = (x * dscores) @ activations.T
        gradient[1:, :_HIDDEN] *= weights[0, :_HIDDEN]

        # The changes of concurrent workers, or a new input, could otherwise leave a sum at zero or below.
        squares[:] = np.maximum(squares * _SQUARES_DECAY, _FIRST_SQUARES) + gradient * gradient
        weights -= _LEARNING_RATE * gradient / np.sqrt(squares)


def softmax(scores: F32, offsets: I64) -> F32:
    """Return each candidate's probability among those of its request."""
    lengths = np.diff(offsets)
    begins = offsets[:-1][lengths > 0]
    lengths = lengths[lengths > 0]
    shifted = scores - np.repeat(np.maximum.reduceat(scores, begins), lengths)
    probabilities: F32 = np.exp(np.maximum(shifted, _LOWEST_EXPONENT))
    probabilities /= np.repeat(np.add.reduceat(probabilities, begins), lengths)
    return probabilities
