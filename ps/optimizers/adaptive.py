"""Optimizers with adaptive learning rates: AdaGrad, row-wise AdaGrad and lazy Adam."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import (
    SMALLEST_DENOMINATOR,
    Optimizer,
    check_decay,
    check_denominator,
    check_fraction,
    check_rate,
    packed,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# A dense variable's decay is meant for batches, so this many per-example steps count as one update.
_EXAMPLES_PER_UPDATE = 64


@dataclass(frozen=True, slots=True)
class _AdaGradBase(Optimizer):
    """The settings of both forms of AdaGrad.

    decay: Each update subtracts decay * (a - initial_accumulator) from the accumulator a, much like RMSProp.
    """

    learning_rate: float = 0.05
    initial_accumulator: float = 0.1
    epsilon: float = 1e-8
    decay: float = 0.0

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)
        check_denominator(self.name, self.initial_accumulator, self.epsilon)
        check_fraction(self.name, "decay", self.decay)

    def __setstate__(self, values: list[float]) -> None:
        # Pickles of earlier releases have no decay.
        _AdaGradBase.__init__(self, *values)

    def hyper(self) -> F32:
        return packed(self.learning_rate, self.initial_accumulator, self.epsilon, self.decay)

    def per_example(self) -> Optimizer:
        return replace(self, decay=self.decay / _EXAMPLES_PER_UPDATE)


class AdaGrad(_AdaGradBase):
    """AdaGrad: a += g^2; w -= learning_rate * g / (sqrt(a) + epsilon).

    Duchi, Hazan and Singer 2011, diagonal form. State: a, one per coordinate.
    """

    __slots__ = ()

    kind: ClassVar[int] = optimize.ADAGRAD
    name: ClassVar[str] = "adagrad"

    def state_width(self, width: int) -> int:
        return width

    def evidence(self, state: F32) -> F32:
        evidence: F32 = np.maximum(state[:, 0] - np.float32(self.initial_accumulator), 0)
        return evidence


class RowwiseAdaGrad(_AdaGradBase):
    """AdaGrad by row: a += mean(g^2) over the row; w -= learning_rate * g / (sqrt(a) + epsilon).

    The exact row-wise AdaGrad of DLRM and FBGEMM (Mudigere et al. 2022, section 4.1.4). State: a,
    one float per row.
    """

    __slots__ = ()

    kind: ClassVar[int] = optimize.ROWWISE_ADAGRAD
    name: ClassVar[str] = "rowwise_adagrad"

    def state_width(self, width: int) -> int:  # noqa: ARG002
        return 1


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
