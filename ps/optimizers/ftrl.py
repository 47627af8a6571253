"""Follow-the-regularized-leader optimizers: FTRL-Proximal and its sparse group lasso variant."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar, Self

from trilith.base.section import key, section
from trilith.ps.kernels import optimize
from trilith.ps.optimizers.spec import (
    PENALTY,
    RATE,
    SMALLEST_DENOMINATOR,
    Optimizer,
    Range,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32

_BETA = Range(
    SMALLEST_DENOMINATOR,
    1e6,
    "between 1e-10 and 1e6 (typically 1). At 0, a weight's first step would be alpha, however small its gradient",
)


@section
class FtrlProximal(Optimizer):
    """Per-coordinate FTRL-Proximal with L1 and L2 regularization (McMahan et al. 2013, Algorithm 1).

    The weight derived from z and n is stored too, so that serving can read it directly. If a row starts at
    nonzero weights, as FM factors do, its first proximal term is centered there. Otherwise this is exactly
    the paper's algorithm. State: z, then n, per coordinate.
    """

    alpha: float = key("Learning rate of FTRL.", 0.1, default=0.05, within=RATE)
    beta: float = key(
        "FTRL smoothing. Higher values give smaller first steps.", 0.5, default=1.0, within=_BETA
    )
    l1: float = key(
        "L1 penalty, which drives unimportant weights to 0.", 0.5, default=0.0, within=PENALTY
    )
    l2: float = key("L2 penalty, which keeps weights small.", 0.1, default=0.0, within=PENALTY)

    kind: ClassVar[int] = optimize.FTRL_PROXIMAL
    name: ClassVar[str] = "ftrl"
    state_per_weight: ClassVar[int] = 2
    is_elementwise: ClassVar[bool] = True

    def evidence(self, state: F32) -> F32:
        """Return each row's sum of squared gradients, n, for its first weight."""
        return state[:, self.evidence_column(state.shape[1])].copy()

    def evidence_column(self, state_width: int) -> int:
        # The state is all z and then all n, so the first n is in the middle. A replica has only that column, so its
        # state width of 1 gives the index 0.
        return state_width // 2

    def with_learning_rate(self, learning_rate: float) -> Self:
        return replace(self, alpha=learning_rate)


@section
class GroupLassoFtrl(FtrlProximal):
    """FTRL-Proximal with a sparse group lasso penalty, which can zero out whole rows.

    This is Group AdaGrad from Yue et al. 2021, "Adaptive Optimizers with Sparse Group Lasso for Neural
    Networks in CTR Prediction" (arXiv 2107.14432); compare G-FTRL in Ni et al. 2019. With s as -z
    soft-thresholded by l1, the row is
    max(0, 1 - sqrt(width) * group_l21 / |s|) * s / ((beta + sqrt(n)) / alpha + l2).
    l2 weights half the square, as in McMahan, not the square, as in Yue. State: z, then n, per coordinate.
    """

    group_l21: float = key(
        "Group lasso penalty, which drives entire unimportant embeddings to 0.",
        0.01,
        default=0.0,
        within=PENALTY,
    )

    kind: ClassVar[int] = optimize.GROUP_LASSO_FTRL
    name: ClassVar[str] = "group_lasso_ftrl"
    is_elementwise: ClassVar[bool] = False
