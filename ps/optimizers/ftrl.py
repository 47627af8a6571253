"""Follow-the-regularized-leader optimizers: FTRL-Proximal and its sparse group lasso variant."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, Self

from trilith.base.errors import SpecError
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import (
    SMALLEST_DENOMINATOR,
    Optimizer,
    check_penalty,
    check_rate,
    packed,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32


def _check_beta(owner: str, beta: float) -> None:
    if not SMALLEST_DENOMINATOR <= beta <= 1e6:
        raise SpecError(
            f"{owner}: beta is {beta!r}; set it between {SMALLEST_DENOMINATOR:g} and 1e6 (typically 1). "
            "At 0, a weight's first step would be alpha, however small its gradient"
        )


@dataclass(frozen=True, slots=True)
class FtrlProximal(Optimizer):
    """Per-coordinate FTRL-Proximal with L1 and L2 regularization (McMahan et al. 2013, Algorithm 1).

    The weight derived from z and n is stored too, so that serving can read it directly. If a row starts at
    nonzero weights, as FM factors do, its first proximal term is centered there. Otherwise this is exactly
    the paper's algorithm. State: z, then n, per coordinate.
    """

    alpha: float = 0.05
    beta: float = 1.0
    l1: float = 0.0
    l2: float = 0.0

    kind: ClassVar[int] = optimize.FTRL_PROXIMAL
    name: ClassVar[str] = "ftrl"

    def __post_init__(self) -> None:
        check_rate(self.name, "alpha", self.alpha)
        _check_beta(self.name, self.beta)
        check_penalty(self.name, "l1", self.l1)
        check_penalty(self.name, "l2", self.l2)

    def state_width(self, width: int) -> int:
        return 2 * width

    def hyper(self) -> F32:
        return packed(self.alpha, self.beta, self.l1, self.l2)

    def evidence(self, state: F32) -> F32:
        """Return each row's sum of squared gradients, n, for its first weight."""
        return state[:, self.evidence_column(state.shape[1])].copy()

    def evidence_column(self, state_width: int) -> int:
        return state_width // 2

    def with_learning_rate(self, learning_rate: float) -> Self:
        return replace(self, alpha=learning_rate)


@dataclass(frozen=True, slots=True)
class GroupLassoFtrl(FtrlProximal):
    """FTRL-Proximal with a sparse group lasso penalty, which can zero out whole rows.

    This is Group AdaGrad from Yue et al. 2021, "Adaptive Optimizers with Sparse Group Lasso for Neural
    Networks in CTR Prediction" (arXiv 2107.14432); compare G-FTRL in Ni et al. 2019. With s as -z
    soft-thresholded by l1, the row is
    max(0, 1 - sqrt(width) * group_l21 / |s|) * s / ((beta + sqrt(n)) / alpha + l2).
    l2 weights half the square, as in McMahan, not the square, as in Yue. State: z, then n, per coordinate.
    """

    group_l21: float = 0.0

    kind: ClassVar[int] = optimize.GROUP_LASSO_FTRL
    name: ClassVar[str] = "group_lasso_ftrl"

    def __post_init__(self) -> None:
        FtrlProximal.__post_init__(self)
        check_penalty(self.name, "group_l21", self.group_l21)

    def hyper(self) -> F32:
        return packed(self.alpha, self.beta, self.l1, self.l2, self.group_l21)
