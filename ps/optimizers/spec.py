"""The base class of optimizer specs, and validators for their hyperparameters."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np

from trilith.base.errors import ShapeError, SpecError
from trilith.ps.kernels.optimize import HYPER_WIDTH, RUNNING_MEAN

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# Outside these bounds, a float32 step can overflow on a valid gradient (1e15) or underflow to zero.
SMALLEST_RATE = 1e-9
_LARGEST_RATE = 1e6
# The smallest denominator allowed in a step, for when all squared gradients have underflowed.
SMALLEST_DENOMINATOR = 1e-10
# Above this, a sum of squares would soon overflow.
_LARGEST_PENALTY = 1e15


class Optimizer(ABC):
    """An immutable, hashable description of an optimizer's hyperparameters and per-row state.

    `kind` selects the update rule in ps.kernels.optimize. hyper()[0] is the learning rate (FTRL's alpha).
    """

    __slots__ = ()

    kind: ClassVar[int]
    name: ClassVar[str]
    # Fields that are derived from the model's features rather than configured.
    derived: ClassVar[frozenset[str]] = frozenset()

    @abstractmethod
    def state_width(self, width: int) -> int:
        """Return the number of float32 state values for a row of `width` weights."""

    @abstractmethod
    def hyper(self) -> F32:
        """Return the hyperparameters for the kernel, as a new float32[HYPER_WIDTH] array."""

    def evidence(self, state: F32) -> F32 | None:
        """Estimate the Fisher information of each row's first weight, or return None if that is unsupported.

        The result, float32[n], is the sum of squared gradients: the inverse of the weight's variance without
        a prior, and 0 without data (McMahan et al. 2013, section 5; Chapelle and Li 2011, algorithm 3).
        state: float32[n, state_width], or only the evidence_column() that replicas receive, float32[n, 1].
        """
        del state
        return None

    def evidence_column(self, state_width: int) -> int:
        """Return the index of the optimizer state column that evidence() uses to estimate uncertainty."""
        del state_width
        return 0

    def prior_variance(self, fields: int) -> float:
        """Return a weight's prior variance, such that the logit of `fields` weights has variance 2."""
        return 2.0 / fields

    def per_example(self) -> Optimizer:
        """Return the equivalent optimizer for a dense variable that takes a step after every example."""
        return self

    def with_learning_rate(self, learning_rate: float) -> Self:
        """Return a copy with another learning rate, for a per-slot override. Raises SpecError."""
        mine: Any = self
        made: Self = replace(mine, learning_rate=learning_rate)
        return made


class SampleMerger(Optimizer):
    """A pseudo-optimizer for a dense variable. Pushes carry samples, which the shard merges into its state."""

    __slots__ = ()

    # The kernels of ps.kernels.optimize only initialize the variable.
    kind: ClassVar[int] = RUNNING_MEAN

    def state_width(self, width: int) -> int:  # noqa: ARG002
        return 0

    def hyper(self) -> F32:
        return packed()

    @abstractmethod
    def sample_rows(self, shape: tuple[int, ...]) -> int:
        """Return the number of rows of the samples for a variable of this shape."""

    def check(self, name: str, shape: tuple[int, ...], samples: F32) -> None:
        """Raise ShapeError unless `samples` can be merged into a variable of this shape."""
        rows = self.sample_rows(shape)
        if samples.ndim != 2 or len(samples) != rows or samples.dtype != np.float32:
            raise ShapeError(
                f"the examples for dense variable {name!r} are {samples.dtype}{list(samples.shape)}, "
                f"expected float32[{rows}, n]"
            )

    @abstractmethod
    def merge(self, weights: F32, state: F32, samples: F32, /) -> None:
        """Merge samples that have passed check() into a variable's weights and optimizer state, in place."""


def packed(*values: float) -> F32:
    """Pad the values with zeros to a float32[HYPER_WIDTH] array."""
    hyper = np.zeros(HYPER_WIDTH, dtype=np.float32)
    hyper[: len(values)] = values
    return hyper


def check_rate(owner: str, key: str, rate: float) -> None:
    """Raise SpecError if a learning rate is outside the range that float32 steps can use."""
    if not SMALLEST_RATE <= rate <= _LARGEST_RATE:
        raise SpecError(
            f"{owner}: {key} is {rate!r}; set it between {SMALLEST_RATE:g} and {_LARGEST_RATE:g}"
        )


def check_penalty(owner: str, key: str, strength: float) -> None:
    """Raise SpecError if a regularization strength is negative, NaN or too large."""
    if not 0.0 <= strength <= _LARGEST_PENALTY:
        raise SpecError(
            f"{owner}: {key} is {strength!r}; set it between 0 (off) and {_LARGEST_PENALTY:g}"
        )


def check_fraction(owner: str, key: str, fraction: float) -> None:
    """Raise SpecError if a setting that must be a small fraction is outside [0, 0.1]."""
    if not 0.0 <= fraction <= 0.1:
        raise SpecError(f"{owner}: {key} is {fraction!r}; set it between 0 (off) and 0.1")


def check_decay(owner: str, key: str, decay: float) -> None:
    """Raise SpecError if a decay is outside [0, 1 - 1e-7]. Larger values round to 1 in float32."""
    if not 0.0 <= decay <= 1.0 - 1e-7:
        raise SpecError(
            f"{owner}: {key} is {decay!r}; set it to at least 0 and at most 0.9999999, "
            "usually 0.9 to 0.999"
        )


def check_denominator(owner: str, accumulator: float, epsilon: float) -> None:
    """Raise SpecError if sqrt(accumulator) + epsilon could be zero, or either value is out of range."""
    for key, value in (("initial_accumulator", accumulator), ("epsilon", epsilon)):
        if not 0.0 <= value <= _LARGEST_PENALTY:
            raise SpecError(
                f"{owner}: {key} is {value!r}; set it between 0 and {_LARGEST_PENALTY:g}"
            )
    if math.sqrt(accumulator) + epsilon < SMALLEST_DENOMINATOR:
        raise SpecError(
            f"{owner}: with initial_accumulator {accumulator!r} and epsilon {epsilon!r}, the first step "
            f"could divide by zero; set epsilon to at least {SMALLEST_DENOMINATOR:g}, or "
            "initial_accumulator to its square"
        )
