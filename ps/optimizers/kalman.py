"""A diagonal Kalman filter: every weight knows how sure it is, and steps accordingly."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.kernels import optimize
from trilith.ps.kernels.kalman import KALMAN_REDUNDANCY, KALMAN_WEIGHT
from trilith.ps.optimizers.spec import Optimizer, check_penalty, check_rate, packed

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# Dense variables that learning by example keeps beside the weights: the observed rate of positives, where the
# model starts from it, and for each feature, after a row that is no feature's, its gain less one and the mean
# square of what moves it.
BASE_RATE = "base_rate"
GAINS = "gains"
_LARGEST_FIELDS = 65_536
_SMALLEST_VARIANCE = np.float32(1e-12)


@dataclass(frozen=True, slots=True)
class Kalman(Optimizer):
    """Each weight has a variance, which is its learning rate, and which what it has seen lowers.

    An extended Kalman filter with a diagonal covariance (compare Graepel et al. 2010, section 3): the
    logits of all examples are expected to vary by `variance` before anything is known, an equal share for
    each of `fields` features, and the products of vectors by `interaction`. An example moves a logit at most
    to where it had expected it. `forgetting` is what an occurrence adds to a variance again, so that learning
    never ends. `redundancy`: features say the same thing several times, so variances fall faster, the more
    features there are.

    Learning by example also adapts a gain for each feature, by `gain_rate` (Sutton 1992, IDBD, with one gain
    for all weights of a feature): one whose weights keep being corrected in one direction learns faster.

    State: the variance of the first weight, its trace, and the one variance of all other weights of the row.
    """

    variance: float = 2.0
    interaction: float = 2.0
    forgetting: float = 0.02
    redundancy: float = 0.125
    gain_rate: float = 3e-4
    fields: int = 8

    kind: ClassVar[int] = optimize.KALMAN
    name: ClassVar[str] = "kalman"
    derived: ClassVar[frozenset[str]] = frozenset({"fields"})

    def __post_init__(self) -> None:
        check_rate(self.name, "variance", self.variance)
        check_rate(self.name, "interaction", self.interaction)
        for key in ("forgetting", "redundancy", "gain_rate"):
            check_penalty(self.name, key, getattr(self, key))
        if not 1 <= self.fields <= _LARGEST_FIELDS:
            raise SpecError(
                f"{self.name}: fields is {self.fields!r}; set it to the number of features, or leave it out"
            )

    def state_width(self, width: int) -> int:
        """Variance and trace of the first weight; the variance of the others where there are any."""
        return 2 if width == 1 else 3

    def hyper(self) -> F32:
        """As ps.kernels.optimize reads it: see KALMAN_* there."""
        pairs = max(self.fields * (self.fields - 1) / 2, 1.0)
        return packed(
            self.variance / self.fields,
            self.interaction / pairs,
            self.forgetting / self.fields,
            max(1.0, 1.0 + self.redundancy * (self.fields - 2)),
            self.gain_rate,
            self.fields,
        )

    def evidence(self, state: F32) -> F32:
        """`redundancy` has variances fall faster than examples alone would make them, for what features say twice. They say
        part of it twice: the root of that factor gives the shares of true probabilities in docs/guides/ranking.md#exploration.
        """
        first, counted_twice = self.hyper()[[KALMAN_WEIGHT, KALMAN_REDUNDANCY]]
        told = 1 / np.maximum(state[:, 0], _SMALLEST_VARIANCE) - 1 / first
        evidence: F32 = np.maximum(told, 0) / np.sqrt(counted_twice)
        return evidence

    def prior_variance(self, fields: int) -> float:
        del fields
        return self.variance / self.fields

    def with_learning_rate(self, learning_rate: float) -> Kalman:
        """The same with weights of this variance at first."""
        return replace(self, variance=learning_rate * self.fields)


@dataclass(frozen=True, slots=True)
class RunningMean(Optimizer):
    """A dense variable of means over the stream: what comes as a gradient are the means of a batch.

    The variable consists of groups of `group` floats, how many examples are in it and then the means.
    horizon: examples after which the past begins to fade. prior: how many examples `start` counts for, before
    any was seen; the variable holds zeros then. No state.
    """

    group: int = 2
    horizon: float = 1e5
    prior: float = 0.0
    start: float = 0.0

    kind: ClassVar[int] = optimize.RUNNING_MEAN
    name: ClassVar[str] = "running_mean"

    def __post_init__(self) -> None:
        # float32 counts examples, and takes a millionth of a difference as a step.
        if not (self.group >= 2 and 1.0 <= self.horizon <= 1e6 and math.isfinite(self.prior)):
            raise SpecError(f"{self.name}: group is at least 2, horizon from 1 to 1e6: {self!r}")

    def state_width(self, width: int) -> int:  # noqa: ARG002
        return 0

    def hyper(self) -> F32:
        return packed(self.group, self.horizon, self.prior, self.start)

    def with_learning_rate(self, learning_rate: float) -> RunningMean:
        """There is no rate: the same."""
        del learning_rate
        return self
