"""Optimizers with adaptive learning rates: three forms of AdaGrad, and lazy Adam."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import OptimizerSettingError
from trilith.base.section import key, section
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import (
    DECAY,
    FRACTION,
    SMALLEST_DENOMINATOR,
    Optimizer,
    Range,
    learning_rate_key,
    pad_hyperparameters,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# A dense variable's decay is meant for batches, so this many per-example steps count as one update.
_EXAMPLES_PER_UPDATE = 64
_EPSILON = "Small constant added to the denominator for numerical stability."
_SQUARES = Range(0.0, 1e15, "between 0 and 1e+15")
_ADAM_EPSILON = Range(SMALLEST_DENOMINATOR, 1.0, "between 1e-10 and 1")


@section
class _AdaGradBase(Optimizer):
    """The settings of all forms of AdaGrad.

    decay: Each update subtracts decay * (a - initial_accumulator) from the accumulator a, much like RMSProp.
    """

    learning_rate: float = learning_rate_key(0.05)
    initial_accumulator: float = key(
        "Initial sum of squared gradients. Higher values give smaller first steps.",
        1.0,
        default=0.1,
        within=_SQUARES,
    )
    epsilon: float = key(_EPSILON, 1e-6, default=1e-8, within=_SQUARES)
    decay: float = key(
        "Fraction of the accumulated squared gradients that each update forgets. For dense weights, 64 "
        "per-example updates count as one.",
        1e-4,
        default=0.0,
        within=FRACTION,
    )

    def __post_init__(self) -> None:
        Optimizer.__post_init__(self)
        if math.sqrt(self.initial_accumulator) + self.epsilon < SMALLEST_DENOMINATOR:
            raise OptimizerSettingError(
                f"{self.name}: with initial_accumulator {self.initial_accumulator!r} and epsilon "
                f"{self.epsilon!r}, the first step could divide by zero; set epsilon to at least "
                f"{SMALLEST_DENOMINATOR:g}, or initial_accumulator to its square",
                ["initial_accumulator", "epsilon"],
            )

    def __setstate__(self, values: list[float]) -> None:
        # Pickles of earlier releases have no decay.
        _AdaGradBase.__init__(self, *values)

    def for_per_example_updates(self) -> Optimizer:
        return replace(self, decay=self.decay / _EXAMPLES_PER_UPDATE)

    def _first_sum_of_squares(self, state: F32) -> F32:
        """Return each row's first sum of squared gradients, without the accumulator's initial value."""
        squares: F32 = np.maximum(state[:, 0] - np.float32(self.initial_accumulator), 0)
        return squares


class AdaGrad(_AdaGradBase):
    """AdaGrad: a += g^2; w -= learning_rate * g / (sqrt(a) + epsilon).

    Duchi, Hazan and Singer 2011, diagonal form. State: a, one per coordinate.
    """

    __slots__ = ()

    kind: ClassVar[int] = optimize.ADAGRAD
    name: ClassVar[str] = "adagrad"
    state_per_weight: ClassVar[int] = 1
    is_elementwise: ClassVar[bool] = True

    def evidence(self, state: F32) -> F32:
        return self._first_sum_of_squares(state)


class RowwiseAdaGrad(_AdaGradBase):
    """AdaGrad by row: a += mean(g^2) over the row; w -= learning_rate * g / (sqrt(a) + epsilon).

    The exact row-wise AdaGrad of DLRM and FBGEMM (Mudigere et al. 2022, section 4.1.4). State: a,
    one float per row.
    """

    __slots__ = ()

    kind: ClassVar[int] = optimize.ROWWISE_ADAGRAD
    name: ClassVar[str] = "rowwise_adagrad"
    state_per_row: ClassVar[int] = 1


@section
class SplitAdaGrad(_AdaGradBase):
    """AdaGrad with one accumulator for each linear weight, and one for the whole embedding vector.

    The linear weights train as with adagrad, and the vector as with rowwise_adagrad. State: a for each linear weight,
    and then a for the vector. Dense weights and rows without a linear weight count as one vector.
    """

    # The number of linear weights that precede the vector in a row. A job takes it from its model.
    linear_weights: int = 0

    kind: ClassVar[int] = optimize.SPLIT_ADAGRAD
    name: ClassVar[str] = "split_adagrad"

    def state_width(self, width: int) -> int:
        del width
        return self.linear_weights + 1

    def evidence(self, state: F32) -> F32:
        return self._first_sum_of_squares(state)


@section
class Adam(Optimizer):
    """Adam (Kingma and Ba 2015, Algorithm 1), applied lazily to each row.

    A row's moments change only when its feature ID occurs, and bias correction uses the row's own update
    count, so every new ID starts the same way. State: both moments and the count, 2 * width + 1 floats.
    """

    learning_rate: float = learning_rate_key(0.001)
    beta1: float = key(
        "Decay rate of the running mean of gradients.", 0.8, default=0.9, within=DECAY
    )
    beta2: float = key(
        "Decay rate of the running mean of squared gradients.", 0.99, default=0.999, within=DECAY
    )
    epsilon: float = key(_EPSILON, 1e-6, default=1e-8, within=_ADAM_EPSILON)

    kind: ClassVar[int] = optimize.ADAM
    name: ClassVar[str] = "adam"
    state_per_weight: ClassVar[int] = 2
    state_per_row: ClassVar[int] = 1
    is_elementwise: ClassVar[bool] = True

    def hyperparameters(self, share: float = 1.0) -> F32:
        """Return the hyperparameters for `share` of a full batch. The step count must advance by `share`.

        The rate and beta2 follow the square root scaling rule (Malladi et al. 2022, arXiv 2205.10287).
        """
        scaled_beta2 = self.beta2**share
        # The logarithms give the bias corrections, as beta^t = exp(t log(beta)). The count t advances by `share`,
        # but beta1 applies in full at each step, so its logarithm is divided by `share`.
        log_beta1 = math.log(self.beta1) / share if self.beta1 > 0.0 else -math.inf
        log_beta2 = math.log(self.beta2) if self.beta2 > 0.0 else -math.inf
        return pad_hyperparameters(
            self.learning_rate * math.sqrt(share),
            self.beta1,
            scaled_beta2,
            self.epsilon,
            1.0 - self.beta1,
            1.0 - scaled_beta2,
            log_beta1,
            log_beta2,
        )


class UncorrectedAdam(Adam):
    """Adam without bias correction in the kernel, because PyTorch's SparseAdam puts it in the learning rate."""

    __slots__ = ()

    def hyperparameters(self, share: float = 1.0) -> F32:
        # The last two values are log(beta1) and log(beta2). Minus infinity makes both corrections 1.
        return pad_hyperparameters(*super().hyperparameters(share)[:6], -math.inf, -math.inf)
