"""Counts and sums per time window for the anomaly guard. They can be added across batches and workers."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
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


class ObservedLabel(NamedTuple):
    """A label that the anomaly guard monitors.

    name: Empty if the model has a single label.
    order_metric: The metric that replaces the loss and calibration if the model optimizes only an order.
    is_further: Whether it is one of a feed's labels after the click. These come last. They may arrive in records of
        their own, long after their impressions, and have no predictions.
    """

    name: str = ""
    of_numbers: bool = False
    order_metric: str | None = None
    is_further: bool = False


@dataclass(frozen=True, slots=True)
class ObservedColumns:
    """The ID columns, numeric columns and labels that the anomaly guard monitors.

    inputs: Each numeric column's first index among the dense inputs, or None without vector features.
    counted: How many of the last numeric columns are statistics or pair counts.
    unchecked: The columns that raise no alarm, because their presence depends on which model serves.
    first_label: The name of the first label, even if it is the only one.
    """

    ids: tuple[str, ...]
    numbers: tuple[str, ...] = ()
    labels: tuple[ObservedLabel, ...] = (ObservedLabel(),)
    inputs: tuple[int, ...] | None = None
    counted: int = 0
    unchecked: tuple[str, ...] = ()
    first_label: str = ""

    @classmethod
    def from_layout(cls, layout: FeatureLayout, metrics: MetricsSpec) -> Self:
        """Return the columns to monitor for a model's features and labels."""
        order_metric = "rank correlation" if metrics.has_labels else "hit rate"
        first_name = metrics.label if metrics.further_labels else ""
        heads = metrics.heads or ((first_name, metrics.of_numbers),)
        predicted = (
            ObservedLabel(name, of_numbers, order_metric if head in metrics.ranked else None)
            for head, (name, of_numbers) in enumerate(heads)
        )
        further = (
            ObservedLabel(name, of_numbers, is_further=True)
            for name, of_numbers in metrics.further_labels
        )
        inputs = (
            tuple(span.start for span in layout.dense_slices.values()) if layout.vectors else None
        )
        return cls(
            ids=tuple(field.name for field in layout.fields),
            numbers=tuple(layout.dense_slices),
            labels=(*predicted, *further),
            inputs=inputs,
            counted=layout.counted + layout.paired,
            unchecked=() if metrics.loop is None else metrics.loop.unlogged,
            first_label=metrics.label,
        )

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.ids, *self.numbers)


class WindowTotals(NamedTuple):
    """The totals of one time window.

    rejected: The number of invalid records.
    sample: The number of sampled examples, from which all other statistics of the window come.
    gradients: The number of sampled batches that had a dense gradient.
    norms: The sum of their log gradient norms.
    """

    examples: float = 0.0
    rejected: float = 0.0
    sample: float = 0.0
    gradients: float = 0.0
    norms: float = 0.0
    norms_squared: float = 0.0


class LabelTotals(NamedTuple):
    """Sums over the sampled examples that have a label. A numeric label counts as positive unless it is 0.

    log_sizes: The sum of log(abs(label)) over the positives of a numeric label.
    weights: The sum of the example weights, or 0 if the job has none.
    """

    sample: float = 0.0
    positives: float = 0.0
    log_sizes: float = 0.0
    log_sizes_squared: float = 0.0
    weights: float = 0.0
    weights_squared: float = 0.0
    weighted_positives: float = 0.0


class ScoreTotals(NamedTuple):
    """Sums over the sampled examples that have a label and a prediction. `products` sums label × prediction."""

    sample: float = 0.0
    labels: float = 0.0
    labels_squared: float = 0.0
    predictions: float = 0.0
    predictions_squared: float = 0.0
    products: float = 0.0
    losses: float = 0.0
    losses_squared: float = 0.0


# The positions of the fields of WindowTotals in Observation.sums. The slice depends on the order of those fields.
_position = WindowTotals._fields.index
EXAMPLE_COUNT = _position("examples")
REJECTED_COUNT = _position("rejected")
SAMPLE_COUNT = _position("sample")
GRADIENT_SUMS = slice(_position("gradients"), _position("norms_squared") + 1)


@dataclass(frozen=True, slots=True)
class Observation:
    """The data statistics of one time window. The float64 arrays must not be modified once they are shared.

    sums: The fields of WindowTotals.
    values: [columns, BUCKETS, 2], example counts by value bucket and first label.
    unseen: [ID columns, 2], the number of IDs looked up and the number that were new.
    moments: [numeric columns, 3], the count, and the sums of asinh(value) and of its square.
    labels: [labels, fields of LabelTotals]. A feed's further labels are summed in full. Use label_totals().
    scores, served: [labels, fields of ScoreTotals], for the predictions at training time and those that were served.
    hits: The number of sampled recommendations that had the event's item, and the number of all.
    """

    sums: F64
    values: F64
    unseen: F64
    moments: F64
    labels: F64
    scores: F64
    served: F64
    hits: F64

    @classmethod
    def empty(cls, columns: ObservedColumns) -> Self:
        ids = len(columns.ids)
        numbers = len(columns.numbers)
        labels = len(columns.labels)
        return cls(
            sums=np.zeros(len(WindowTotals._fields)),
            values=np.zeros((ids + numbers, BUCKETS, 2)),
            unseen=np.zeros((ids, 2)),
            moments=np.zeros((numbers, 3)),
            labels=np.zeros((labels, len(LabelTotals._fields))),
            scores=np.zeros((labels, len(ScoreTotals._fields))),
            served=np.zeros((labels, len(ScoreTotals._fields))),
            hits=np.zeros(2),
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
        return float(self.sums[SAMPLE_COUNT])

    def label_totals(self, head: int, label: ObservedLabel) -> LabelTotals:
        """Return a label's sums, scaled to the sample's size if needed, so that one estimate of noise fits all labels."""
        sampled_share = self.sampled_count / max(self.example_count, 1.0)
        scale = sampled_share if label.is_further else 1.0
        return LabelTotals(*(scale * self.labels[head]).tolist())

    def copy(self) -> Observation:
        return Observation(*map(np.copy, self._arrays()))

    def merged_with(self, other: Observation) -> Observation:
        return Observation(*map(np.add, self._arrays(), other._arrays(), strict=True))

    def _arrays(self) -> list[F64]:
        return [getattr(self, part.name) for part in fields(self)]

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
