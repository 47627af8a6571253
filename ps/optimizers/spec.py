"""The base class of optimizer specs, and the valid ranges of their settings."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import Field, fields, replace
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

import numpy as np

from trilith.base.errors import OptimizerSettingError, ShapeError
from trilith.base.section import key
from trilith.ps.kernels.optimize import HYPER_WIDTH, RUNNING_MEAN

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# Outside these bounds, a float32 step can overflow on a valid gradient (1e15) or underflow to zero.
SMALLEST_RATE = 1e-9
# The smallest denominator allowed in a step, for when all squared gradients have underflowed.
SMALLEST_DENOMINATOR = 1e-10
_WARM_UP_SAMPLES = 8


class Range(NamedTuple):
    """The valid values of a setting, and the advice that follows "set it" in the message for any other value."""

    least: float
    most: float
    advice: str


RATE = Range(SMALLEST_RATE, 1e6, "between 1e-09 and 1e+06")
# Above 1e15, a sum of squares would soon overflow.
PENALTY = Range(0.0, 1e15, "between 0 (off) and 1e+15")
FRACTION = Range(0.0, 0.1, "between 0 (off) and 0.1")
# A larger decay rounds to 1 in float32.
DECAY = Range(0.0, 1.0 - 1e-7, "to at least 0 and at most 0.9999999, usually 0.9 to 0.999")


def learning_rate_key(default: float) -> Any:
    """Return the job-file key `learning_rate`, which several optimizers share."""
    return key("Step size of the optimizer.", 0.1, default=default, within=RATE)


class Optimizer:
    """An immutable, hashable description of an optimizer's hyperparameters and per-row state.

    `kind` selects the update rule in ps.kernels.optimize. hyperparameters()[0] is the learning rate (FTRL's alpha).
    A subclass declares each job-file setting with key(), and passes its Range as `within`.
    """

    __slots__ = ()

    kind: ClassVar[int]
    name: ClassVar[str]
    # The number of float32 state values for each weight, and for the row as a whole.
    state_per_weight: ClassVar[int] = 0
    state_per_row: ClassVar[int] = 0
    # Whether each weight is updated by its own gradient and state alone, so that a variable can be sliced.
    is_elementwise: ClassVar[bool] = False

    def __post_init__(self) -> None:
        optimizer: type = type(self)
        for name, (least, most, advice) in _setting_ranges(optimizer):
            value = getattr(self, name)
            if not least <= value <= most:
                raise OptimizerSettingError(
                    f"{self.name}: {name} is {value!r}; set it {advice}", [name]
                )

    def state_width(self, width: int) -> int:
        """Return the number of float32 state values for a row of `width` weights."""
        return self.state_per_weight * width + self.state_per_row

    def hyperparameters(self) -> F32:
        """Return the kernel's hyperparameters as a new float32[HYPER_WIDTH]: by default, the fields in order."""
        return pad_hyperparameters(*(getattr(self, field.name) for field in fields(self)))  # type: ignore[arg-type]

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

    def for_per_example_updates(self) -> Optimizer:
        """Return the equivalent optimizer for a dense variable that takes a step after every example."""
        return self

    def with_learning_rate(self, learning_rate: float) -> Self:
        """Return a copy with another learning rate, for a per-slot override. Raises SpecError."""
        optimizer: Any = self  # only the subclasses are dataclasses
        changed: Self = replace(optimizer, learning_rate=learning_rate)
        return changed


class SampleMerger(Optimizer, ABC):
    """A pseudo-optimizer for a dense variable. Pushes carry samples, which the shard merges into its state.

    A subclass can also accept a worker's reduction of its samples, which must differ from samples in its shape.
    """

    __slots__ = ()

    # The kernels of ps.kernels.optimize only initialize the variable.
    kind: ClassVar[int] = RUNNING_MEAN

    def hyperparameters(self) -> F32:
        return pad_hyperparameters()

    @abstractmethod
    def sample_row_count(self, shape: tuple[int, ...]) -> int:
        """Return the number of rows of the samples for a variable of this shape."""

    def check(self, name: str, shape: tuple[int, ...], samples: F32) -> None:
        """Raise ShapeError unless `samples` can be merged into a variable of this shape."""
        rows = self.sample_row_count(shape)
        if samples.ndim != 2 or len(samples) != rows or samples.dtype != np.float32:
            raise ShapeError(
                f"the examples for dense variable {name!r} are {samples.dtype}{list(samples.shape)}, "
                f"expected float32[{rows}, n]"
            )

    @abstractmethod
    def merge(self, weights: F32, state: F32, samples: F32, /) -> None:
        """Merge samples that have passed check() into a variable's weights and optimizer state, in place."""

    def warm_up_updates(self, shape: tuple[int, ...]) -> list[F32]:
        """Return updates whose merges call the kernels that a push needs. Their values do not matter."""
        return [np.ones((self.sample_row_count(shape), _WARM_UP_SAMPLES), np.float32)]

    def failure_count(self, weights: F32) -> int:  # noqa: ARG002
        """Return the number of merges that failed, and so left the weights unchanged."""
        return 0


def pad_hyperparameters(*values: float) -> F32:
    """Pad the values with zeros to a float32[HYPER_WIDTH] array."""
    hyper = np.zeros(HYPER_WIDTH, dtype=np.float32)
    hyper[: len(values)] = values
    return hyper


def configurable_fields(optimizer: Any) -> dict[str, Field[Any]]:
    """Return the fields of an optimizer, or of its class, that a job file can set."""
    return {field.name: field for field in fields(optimizer) if field.metadata}


@cache
def _setting_ranges(optimizer: type) -> list[tuple[str, Range]]:
    """Return the valid range of each setting. This is cached, because trilith.torch builds optimizers at every step."""
    keys = {name: field.metadata for name, field in configurable_fields(optimizer).items()}
    return [(name, metadata["within"]) for name, metadata in keys.items() if "within" in metadata]
