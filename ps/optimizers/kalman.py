"""A diagonal Kalman filter optimizer, which scales each weight's step by its uncertainty."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.section import key, section
from trilith.ps.kernels import optimize
from trilith.ps.kernels.kalman import KALMAN_REDUNDANCY, KALMAN_WEIGHT
from trilith.ps.optimizers.spec import FRACTION, PENALTY, RATE, Optimizer, pad_hyperparameters

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# The names of the dense variables for per-example training.
# This one holds the bias and the weights of the numeric inputs.
LINEAR = "linear"
# This one holds the observed positive rate, if the model starts from it.
BASE_RATE = "base_rate"
# A gain is a factor of one feature's step size. The first row belongs to no feature. Each later row holds a feature's
# gain minus one, and the mean square of the gain's updates.
GAINS = "gains"

_LARGEST_FIELDS = 65_536
_SMALLEST_VARIANCE = np.float32(1e-12)


@section
class Kalman(Optimizer):
    """An optimizer based on an extended Kalman filter with a diagonal covariance (Graepel et al. 2010,
    section 3).

    Each weight's variance acts as its learning rate, and shrinks with data. An update never moves a logit
    past the example's target. State: the first weight's variance and trace, and one variance for the
    remaining weights.

    variance: The prior variance of a logit, divided equally among the `fields` features.
    interaction: The prior variance of the embedding dot products.
    forgetting: The variance added back per occurrence, so that the first weight keeps adapting.
    redundancy: Shrinks variances faster with more features, because features carry overlapping information.
    gain_rate: The rate at which per-example training adapts each feature's step size (IDBD, Sutton 1992).
    variance_floor: The fraction of its initial variance that an embedding keeps. Near the floor, evidence of a
        change raises the variance again (ps.kernels.kalman.mature_variance).
    """

    variance: float = key(
        "Prior variance of the logit, over all features. Higher values give larger steps.",
        1.0,
        default=2.0,
        within=RATE,
    )
    interaction: float = key(
        "Prior variance of the logit's pairwise interaction terms.", 1.0, default=2.0, within=RATE
    )
    forgetting: float = key(
        "Variance added at each occurrence, so that linear weights keep adapting.",
        0.1,
        default=0.02,
        within=PENALTY,
    )
    redundancy: float = key(
        "How much faster variances shrink with each additional feature.",
        0.0,
        default=0.125,
        within=PENALTY,
    )
    gain_rate: float = key(
        "How fast the step size of each feature adapts (per-example updates).",
        1e-3,
        default=3e-4,
        within=PENALTY,
    )
    fields: int = 8
    variance_floor: float = key(
        "Fraction of its initial variance that an embedding keeps. Near this floor, evidence of a change "
        "raises the variance again. 0: the variance only shrinks.",
        0.03,
        default=0.01,
        within=FRACTION,
    )

    kind: ClassVar[int] = optimize.KALMAN
    name: ClassVar[str] = "kalman"

    def __post_init__(self) -> None:
        Optimizer.__post_init__(self)
        if not 1 <= self.fields <= _LARGEST_FIELDS:
            raise SpecError(
                f"{self.name}: fields is {self.fields!r}, which is out of range; set it to the number "
                "of features, or leave it out"
            )

    def state_width(self, width: int) -> int:
        # The first weight has a variance and a trace. Any further weights share one more variance.
        return 2 if width == 1 else 3

    def hyperparameters(self) -> F32:
        """Return the hyperparameters in the order of the KALMAN_* indexes in ps.kernels.kalman."""
        pairs = max(self.fields * (self.fields - 1) / 2, 1.0)
        redundancy_factor = max(1.0, 1.0 + self.redundancy * (self.fields - 2))
        return pad_hyperparameters(
            self.variance / self.fields,  # the prior variance of one linear weight
            self.interaction / pairs,  # the prior variance of one pair's dot product
            self.forgetting / self.fields,
            redundancy_factor,
            self.gain_rate,
            self.fields,
            self.variance_floor,
        )

    def evidence(self, state: F32) -> F32:
        """Return the precision (inverse variance) that each row's first weight has gained from training.

        The value is divided by the square root of the `redundancy` factor, which would otherwise inflate it.
        """
        prior_variance, redundancy = self.hyperparameters()[[KALMAN_WEIGHT, KALMAN_REDUNDANCY]]
        gained_precision = 1 / np.maximum(state[:, 0], _SMALLEST_VARIANCE) - 1 / prior_variance
        evidence: F32 = np.maximum(gained_precision, 0) / np.sqrt(redundancy)
        return evidence

    def prior_variance(self, fields: int) -> float:
        del fields
        return self.variance / self.fields

    def with_learning_rate(self, learning_rate: float) -> Kalman:
        """Return a copy in which each weight's prior variance is `learning_rate`."""
        return replace(self, variance=learning_rate * self.fields)


@dataclass(frozen=True, slots=True)
class RunningMean(Optimizer):
    """A pseudo-optimizer for a dense variable of running means. Its "gradients" are batch means.

    group: The floats per group, an example count followed by the means. All start at zero.
    horizon: The number of examples after which old data starts to fade.
    prior: The number of examples that the initial value `start` counts for.
    """

    group: int = 2
    horizon: float = 1e5
    prior: float = 0.0
    start: float = 0.0

    kind: ClassVar[int] = optimize.RUNNING_MEAN
    name: ClassVar[str] = "running_mean"

    def __post_init__(self) -> None:
        # A float32 must count the examples, and resolve a step of a millionth of a difference.
        if not (self.group >= 2 and 1.0 <= self.horizon <= 1e6 and math.isfinite(self.prior)):
            raise SpecError(
                f"{self.name}: group must be at least 2 and horizon between 1 and 1e6, but got {self!r}"
            )

    def with_learning_rate(self, learning_rate: float) -> RunningMean:
        del learning_rate
        return self
