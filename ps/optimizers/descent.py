"""Plain gradient descent, with and without momentum."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import Optimizer, check_decay, check_rate, packed

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class Sgd(Optimizer):
    """Gradient descent: w -= learning_rate * g. No state."""

    learning_rate: float = 0.01

    kind: ClassVar[int] = optimize.SGD
    name: ClassVar[str] = "sgd"

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)

    def state_width(self, width: int) -> int:  # noqa: ARG002
        return 0

    def hyper(self) -> F32:
        return packed(self.learning_rate)


@dataclass(frozen=True, slots=True)
class Momentum(Optimizer):
    """Gradient descent with momentum: v = momentum * v + g; w -= learning_rate * v.

    With nesterov, w -= learning_rate * (g + momentum * v), as in PyTorch's SGD (Sutskever et al. 2013). A
    row's velocity changes only when its feature ID occurs. State: v, one per coordinate.
    """

    learning_rate: float = 0.01
    momentum: float = 0.9
    nesterov: bool = False

    kind: ClassVar[int] = optimize.MOMENTUM
    name: ClassVar[str] = "momentum"

    def __post_init__(self) -> None:
        check_rate(self.name, "learning_rate", self.learning_rate)
        check_decay(self.name, "momentum", self.momentum)

    def state_width(self, width: int) -> int:
        return width

    def hyper(self) -> F32:
        return packed(self.learning_rate, self.momentum, float(self.nesterov))
