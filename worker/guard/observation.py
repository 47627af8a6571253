"""Counts and sums per time window for the anomaly guard. They can be added across batches and workers."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.model.features import FeatureLayout
    from trilith.worker.metrics.spec import MetricsSpec

# A column's values are counted in buckets by hash or magnitude. The last bucket is for missing values.
BUCKETS = 65
MISSING = BUCKETS - 1


@dataclass(frozen=True, slots=True)
class ObservedColumns:
    """The ID and numeric columns that the anomaly guard monitors. `of_numbers` is True for numeric labels.

    inputs: Each numeric column's first index among the dense inputs, or None without vector features.
    counted: How many of the last numeric columns are statistics or pair counts.
    unchecked: The columns that raise no alarm, because their presence depends on which model serves.
    order_metric: The metric that replaces the loss and calibration if the model optimizes only an order.
    """

    ids: tuple[str, ...]
    numbers: tuple[str, ...] = ()
    of_numbers: bool = False
    inputs: tuple[int, ...] | None = None
    counted: int = 0
    unchecked: tuple[str, ...] = ()
    order_metric: str | None = None

    @classmethod
    def from_layout(cls, layout: FeatureLayout, metrics: MetricsSpec) -> Self:
        """Return the columns to monitor for a model's features. Only the model's first label is monitored."""
        # With several labels, `heads` has each label's name and whether it is numeric.
        of_numbers = metrics.heads[0][1] if metrics.heads else metrics.of_numbers
        inputs = (
            tuple(span.start for span in layout.dense_slices.values()) if layout.vectors else None
        )
        order_metric = "rank correlation" if metrics.has_labels else "hit rate"
        return cls(
            ids=tuple(field.name for field in layout.fields),
            numbers=tuple(layout.dense_slices),
            of_numbers=of_numbers,
            inputs=inputs,
            counted=layout.counted + layout.paired,
            unchecked=() if metrics.loop is None else metrics.loop.unlogged,
            order_metric=order_metric if metrics.is_ranked else None,
        )

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.ids, *self.numbers)


class WindowTotals(NamedTuple):
    """The totals of one time window.

    All fields except `examples` and `rejected` (invalid records) cover only a sample of the examples.
    sample: The number of sampled examples. The fields from `labels` to `losses_squared` are sums over them.
    products: The sum of label × prediction.
    gradients: The number of sampled batches that had a dense gradient.
    norms: The sum of their log gradient norms.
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


# The positions of the fields of WindowTotals in Observation.sums. The slices depend on the order of those fields.
_position = WindowTotals._fields.index
EXAMPLE_COUNT = _position("examples")
REJECTED_COUNT = _position("rejected")
_SAMPLE_COUNT = _position("sample")
LABEL_SUMS = slice(_SAMPLE_COUNT, _position("labels_squared") + 1)
SCORE_SUMS = slice(_SAMPLE_COUNT, _position("losses_squared") + 1)
GRADIENT_SUMS = slice(_position("gradients"), _position("norms_squared") + 1)


@dataclass(frozen=True, slots=True)
class Observation:
    """The data statistics of one time window. The float64 arrays must not be modified once they are shared.

    sums: The fields of WindowTotals.
    values: [columns, BUCKETS, 2], example counts by value bucket and label.
    unseen: [ID columns, 2], the number of IDs looked up and the number that were new.
    moments: [numeric columns, 3], the count, and the sums of asinh(value) and of its square.
    served: The fields of WindowTotals from `sample` to `losses_squared`, for the predictions that were served.
    unscored: The part of `sample`, `labels` and `labels_squared` that comes from examples without a prediction.
    hits: The number of sampled recommendations that had the event's item, and the number of all.
    """

    sums: F64
    values: F64
    unseen: F64
    moments: F64
    served: F64 = field(default_factory=lambda: np.zeros(8))
    unscored: F64 = field(default_factory=lambda: np.zeros(3))
    hits: F64 = field(default_factory=lambda: np.zeros(2))

    @classmethod
    def empty(cls, columns: ObservedColumns) -> Self:
        ids = len(columns.ids)
        numbers = len(columns.numbers)
        return cls(
            np.zeros(len(WindowTotals._fields)),
            np.zeros((ids + numbers, BUCKETS, 2)),
            np.zeros((ids, 2)),
            np.zeros((numbers, 3)),
        )

    @property
    def example_count(self) -> float:
        """The number of trained examples."""
        return float(self.sums[EXAMPLE_COUNT])

    @property
    def rejected_count(self) -> float:
        """The number of invalid records."""
        return float(self.sums[REJECTED_COUNT])

    @property
    def record_count(self) -> float:
        """The number of trained examples plus invalid records."""
        return self.example_count + self.rejected_count

    @property
    def sampled_count(self) -> float:
        """The number of sampled examples."""
        return float(self.sums[_SAMPLE_COUNT])

    def copy(self) -> Observation:
        return Observation(
            self.sums.copy(),
            self.values.copy(),
            self.unseen.copy(),
            self.moments.copy(),
            self.served.copy(),
            self.unscored.copy(),
            self.hits.copy(),
        )

    def merged_with(self, other: Observation) -> Observation:
        return Observation(
            self.sums + other.sums,
            self.values + other.values,
            self.unseen + other.unseen,
            self.moments + other.moments,
            self.served + other.served,
            self.unscored + other.unscored,
            self.hits + other.hits,
        )

    def without_served_stats(self) -> Observation:
        return replace(self, served=np.zeros_like(self.served))


@dataclass(frozen=True, slots=True)
class ObservedWindows:
    """A worker's data summaries for the anomaly guard, by time window number.

    clock_us: The latest event time trained on.
    first: The first known window. A later window that is absent had no examples.
    """

    clock_us: int
    first: int
    windows: Mapping[int, Observation] = field(default_factory=dict)
