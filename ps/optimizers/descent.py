"""Plain gradient descent, with and without momentum."""

from __future__ import annotations

from typing import ClassVar

from trilith.base.section import key, section
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import DECAY, Optimizer, learning_rate_key


@section
class Sgd(Optimizer):
    """Gradient descent: w -= learning_rate * g. No state."""

    learning_rate: float = learning_rate_key(0.01)

    kind: ClassVar[int] = optimize.SGD
    name: ClassVar[str] = "sgd"
    is_elementwise: ClassVar[bool] = True


@section
class Momentum(Optimizer):
    """Gradient descent with momentum: v = momentum * v + g; w -= learning_rate * v.

    With nesterov, w -= learning_rate * (g + momentum * v), as in PyTorch's SGD (Sutskever et al. 2013). A
    row's velocity changes only when its feature ID occurs. State: v, one per coordinate.
    """

    learning_rate: float = learning_rate_key(0.01)
    momentum: float = key(
        "Fraction of the previous step that is added to the next one.",
        0.5,
        default=0.9,
        within=DECAY,
    )
    nesterov: bool = key("Whether to use Nesterov momentum.", True, default=False)

    kind: ClassVar[int] = optimize.MOMENTUM
    name: ClassVar[str] = "momentum"
    state_per_weight: ClassVar[int] = 1
    is_elementwise: ClassVar[bool] = True
