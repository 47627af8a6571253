"""What is observed of a window of the stream: counts and sums that add up, over batches and over workers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.model.features import FeatureLayout
    from trilith.worker.metrics.spec import MetricsSpec

# Values of a column are counted by hash, or by magnitude, in so many buckets; the last is for those that lack.
BUCKETS = 65
MISSING = BUCKETS - 1


@dataclass(frozen=True, slots=True)
class ObservedColumns:
    """Names of the columns observed: ids first, then numbers. of_numbers: labels are numbers, not yes or no.

    inputs: where the numbers lie among the dense inputs, of a vector its first; None: they are all of these.
    """

    ids: tuple[str, ...]
    numbers: tuple[str, ...] = ()
    of_numbers: bool = False
    inputs: tuple[int, ...] | None = None

    @classmethod
    def of(cls, layout: FeatureLayout, metrics: MetricsSpec) -> Self:
        """Those of a model's features; it is judged by its first label."""
        of_numbers = metrics.heads[0][1] if metrics.heads else metrics.of_numbers
        inputs = tuple(span.start for span in layout.spans.values()) if layout.vectors else None
        return cls(
            tuple(field.name for field in layout.fields), (*layout.spans,), of_numbers, inputs
        )

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.ids, *self.numbers)


class Sums(NamedTuple):
    """Sums of a window, each a float.

    examples: all that were learned from. rejected: records that could not be. The rest is of a sample: its
    size, and sums of labels, predictions, losses, of their squares and of label × prediction. gradients:
    batches, and sums of the logarithm of the norm of their gradient, and of its square.
    """

    examples: float = 0.0
    rejected: float = 0.0
    sample: float = 0.0
    labels: float = 0.0
    labels_squared: float = 0.0
    predictions: float = 0.0
    predictions_squared: float = 0.0
    products: float = 0.0
    losses: float = 0.0
    losses_squared: float = 0.0
    gradients: float = 0.0
    norms: float = 0.0
    norms_squared: float = 0.0


@dataclass(frozen=True, slots=True)
class Observation:
    """sums: float64 as Sums. values: float64[columns, BUCKETS, 2], examples by bucket and label (0, 1). unseen:
    float64[ids, 2], ids looked up, and those among them not seen before. moments: float64[numbers, 3],
    numbers, and sums of asinh(number) and of its square.

    Nobody writes to the arrays once somebody else has them.
    """

    sums: F64
    values: F64
    unseen: F64
    moments: F64

    @classmethod
    def empty(cls, columns: ObservedColumns) -> Self:
        """Of nothing."""
        ids, numbers = len(columns.ids), len(columns.numbers)
        return cls(
            np.zeros(len(Sums._fields)),
            np.zeros((ids + numbers, BUCKETS, 2)),
            np.zeros((ids, 2)),
            np.zeros((numbers, 3)),
        )

    @property
    def examples(self) -> float:
        """How many were learned from."""
        return float(self.sums[0])

    @property
    def records(self) -> float:
        """With those that could not be."""
        return float(self.sums[0] + self.sums[1])

    @property
    def sample(self) -> float:
        """How many of them were looked at."""
        return float(self.sums[2])

    def copy(self) -> Observation:
        """The same, in arrays of its own."""
        return Observation(
            self.sums.copy(), self.values.copy(), self.unseen.copy(), self.moments.copy()
        )

    def plus(self, other: Observation) -> Observation:
        """Of both; new arrays."""
        return Observation(
            self.sums + other.sums,
            self.values + other.values,
            self.unseen + other.unseen,
            self.moments + other.moments,
        )


@dataclass(frozen=True, slots=True)
class Observed:
    """What a worker has observed of the latest windows, by number: a state, in full each time.

    clock_us: the largest event time it has learned from. first: what was in windows before is not known; those from
    then on that are not here had no examples.
    """

    clock_us: int
    first: int
    windows: Mapping[int, Observation] = field(default_factory=dict)
