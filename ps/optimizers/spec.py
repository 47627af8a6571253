"""What every optimizer spec offers, and the checks they share."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.kernels.optimize import HYPER_WIDTH

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# Outside these bounds a float32 step can overflow on a legal gradient (1e15) or vanish altogether.
_SMALLEST_RATE = 1e-9
_LARGEST_RATE = 1e6
# The least that may stand under a step where all squared gradients have underflowed.
SMALLEST_DENOMINATOR = 1e-10
# Above this a sum of squares has no room left to grow in.
_LARGEST_PENALTY = 1e15


class Optimizer(ABC):
    """A frozen spec: how much state a row has, how it starts, and which kernel moves it.

    Hashable and comparable by value. The update rule itself is in ps.kernels.optimize, found by
    kind; hyper()[0] is always the learning rate (alpha of FTRL).
    """

    __slots__ = ()

    kind: ClassVar[int]
    name: ClassVar[str]
    # Fields that follow from the model's features.
    derived: ClassVar[frozenset[str]] = frozenset()

    @abstractmethod
    def state_width(self, width: int) -> int:
        """float32 words of state for a row of `width` weights."""

    @abstractmethod
    def hyper(self) -> F32:
        """The hyperparameters as the kernel reads them: float32[HYPER_WIDTH], a new array."""

    def evidence(self, state: F32) -> F32 | None:
        """How much examples have said of the first weight of each row, float32[n]; None: the state does not tell.

        state: float32[n, state_width], or only its evidence_column(), float32[n, 1], as a replica receives it.
        The result is the sum of the squares of the weight's gradients, which on the average is its
        Fisher information: one over the variance that it would have by the examples alone (compare McMahan et al. 2013,
        section 5, and Chapelle and Li 2011, algorithm 3). 0: nothing yet.
        """
        del state
        return None

    def evidence_column(self, state_width: int) -> int:
        """Return the only column of the state that evidence() reads."""
        del state_width
        return 0

    def prior_variance(self, fields: int) -> float:
        """What a weight varies by before anything is known, where an example has so many: log-odds vary by 2 then."""
        return 2.0 / fields

    def with_learning_rate(self, learning_rate: float) -> Self:
        """The same optimizer at another rate, for a slot's own; raises SpecError."""
        mine: Any = self
        made: Self = replace(mine, learning_rate=learning_rate)
        return made


def packed(*values: float) -> F32:
    """float32[HYPER_WIDTH] that begins with the given values; the rest is 0."""
    hyper = np.zeros(HYPER_WIDTH, dtype=np.float32)
    hyper[: len(values)] = values
    return hyper


def check_rate(owner: str, key: str, rate: float) -> None:
    """Refuse a learning rate that float32 steps cannot use."""
    if not _SMALLEST_RATE <= rate <= _LARGEST_RATE:
        raise SpecError(
            f"{owner}: {key} is {rate!r}; set it between {_SMALLEST_RATE:g} and {_LARGEST_RATE:g}"
        )


def check_penalty(owner: str, key: str, strength: float) -> None:
    """Refuse a regularisation strength that is negative, NaN or larger than any gradient sum."""
    if not 0.0 <= strength <= _LARGEST_PENALTY:
        raise SpecError(
            f"{owner}: {key} is {strength!r}; set it between 0 (off) and {_LARGEST_PENALTY:g}"
        )


def check_decay(owner: str, key: str, decay: float) -> None:
    """Refuse a decay outside [0, 1 - 1e-7]: nearer to 1, float32 cannot tell it from 1."""
    if not 0.0 <= decay <= 1.0 - 1e-7:
        raise SpecError(
            f"{owner}: {key} is {decay!r}; set it to at least 0 and at most 0.9999999, "
            "usually 0.9 to 0.999"
        )


def check_denominator(owner: str, accumulator: float, epsilon: float) -> None:
    """Refuse a pair that lets sqrt(accumulator) + epsilon reach zero."""
    for key, value in (("initial_accumulator", accumulator), ("epsilon", epsilon)):
        if not 0.0 <= value <= _LARGEST_PENALTY:
            raise SpecError(
                f"{owner}: {key} is {value!r}; set it between 0 and {_LARGEST_PENALTY:g}"
            )
    if math.sqrt(accumulator) + epsilon < SMALLEST_DENOMINATOR:
        raise SpecError(
            f"{owner}: initial_accumulator {accumulator!r} and epsilon {epsilon!r} leave nothing "
            f"under the first step; set epsilon to at least {SMALLEST_DENOMINATOR:g}, or "
            "initial_accumulator to its square"
        )
