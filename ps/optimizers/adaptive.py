"""Optimizers with adaptive learning rates: AdaGrad, row-wise AdaGrad and lazy Adam."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import (
    SMALLEST_DENOMINATOR,
    Optimizer,
    check_decay,
    check_denominator,
    check_rate,
    packed,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class AdaGrad(Optimizer):
    """AdaGrad: a += g^2; w -= learning_rate * g / (sqrt(a) + epsilon).

    Duchi, Hazan and Singer 2011, diagonal form. State: a, one per coordinate.
    """

    learning_rate: float = 0.05
    initial_accumulator: float = 0.1
    epsilon: float = 1e-8

    kind: ClassVar[int] = optimize.ADAGRAD
    name: ClassVar[str] = "adagrad"

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)
        check_denominator(self.name, self.initial_accumulator, self.epsilon)

    def state_width(self, width: int) -> int:
        return width

    def hyper(self) -> F32:
        return packed(self.learning_rate, self.initial_accumulator, self.epsilon)

    def evidence(self, state: F32) -> F32:
        evidence: F32 = np.maximum(state[:, 0] - np.float32(self.initial_accumulator), 0)
        return evidence


@dataclass(frozen=True, slots=True)
class RowwiseAdaGrad(Optimizer):
    """AdaGrad by row: a += mean(g^2) over the row; w -= learning_rate * g / (sqrt(a) + epsilon).

    The exact row-wise AdaGrad of DLRM and FBGEMM (Mudigere et al. 2022, section 4.1.4). State: a,
    one float per row.
    """

    learning_rate: float = 0.05
    initial_accumulator: float = 0.1
    epsilon: float = 1e-8

    kind: ClassVar[int] = optimize.ROWWISE_ADAGRAD
    name: ClassVar[str] = "rowwise_adagrad"

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)
        check_denominator(self.name, self.initial_accumulator, self.epsilon)

    def state_width(self, width: int) -> int:  # noqa: ARG002
        return 1

    def hyper(self) -> F32:
        return packed(self.learning_rate, self.initial_accumulator, self.epsilon)


@dataclass(frozen=True, slots=True)
class Adam(Optimizer):
    """Adam (Kingma and Ba 2015, Algorithm 1), applied lazily to each row.

    A row's moments change only when its feature ID occurs, and bias correction uses the row's own update
    count, so every new ID starts the same way. State: both moments and the count, 2 * width + 1 floats.
    """

    learning_rate: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8

    kind: ClassVar[int] = optimize.ADAM
    name: ClassVar[str] = "adam"

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)
        check_decay(self.name, "beta1", self.beta1)
        check_decay(self.name, "beta2", self.beta2)
        if not SMALLEST_DENOMINATOR <= self.epsilon <= 1.0:
            raise SpecError(
                f"adam: epsilon is {self.epsilon!r}; set it between {SMALLEST_DENOMINATOR:g} and 1"
            )

    def state_width(self, width: int) -> int:
        return 2 * width + 1

    def hyper(self) -> F32:
        return packed(
            self.learning_rate,
            self.beta1,
            self.beta2,
            self.epsilon,
            1.0 - self.beta1,
            1.0 - self.beta2,
            math.log(self.beta1) if self.beta1 > 0.0 else -math.inf,
            math.log(self.beta2) if self.beta2 > 0.0 else -math.inf,
        )
