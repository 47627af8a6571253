"""Running sums for regression metrics, kept for many groups of examples at once.

The interface matches ScoreSums (worker.metrics.sums). The sums are float64, so the order of the examples may
change the last digits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.worker.errors import MetricsError
from trilith.worker.metrics.summary import NumberErrors, summarize_numbers
from trilith.worker.metrics.sums import WEIGHT_ONE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64
    from trilith.worker.metrics.summary import MetricSummary

# This lower bound keeps logarithms finite.
_LEAST = 1e-12


class SettledNumbers(NamedTuple):
    """The sums from which regression metrics are computed. All but `examples` are weighted.

    `entropy` sums label * log(label), for the baseline's deviance. It and `deviance` skip negative values.
    """

    examples: float = 0.0
    weight: float = 0.0
    labels: float = 0.0
    predictions: float = 0.0
    squares: float = 0.0
    squared_errors: float = 0.0
    absolute_errors: float = 0.0
    deviance: float = 0.0
    entropy: float = 0.0

    def merged_with(self, other: SettledNumbers) -> SettledNumbers:
        return SettledNumbers(*map(sum, zip(self, other, strict=True)))

    def summary(self) -> MetricSummary:
        weight = self.weight or 1.0
        errors = NumberErrors(
            mean_square=self.squared_errors / weight,
            mean_absolute=self.absolute_errors / weight,
            deviance=self.deviance / weight,
            label_square=self.squares / weight,
            label_entropy=self.entropy / weight,
        )
        return summarize_numbers(
            int(self.examples), self.weight, self.labels, self.predictions, errors
        )


class NumberSums:
    """Running sums for regression metrics, with one row for each of `n_rows` groups of examples."""

    def __init__(self, n_rows: int) -> None:
        self._sums: F64 = np.zeros((n_rows, len(SettledNumbers._fields)))

    @property
    def examples(self) -> I64:
        """The number of examples in each group, as int64[n_rows]."""
        return self._sums[:, 0].astype(np.int64)

    def add(
        self, predictions: F64, labels: F64, rows: I64 | None = None, weights: I64 | None = None
    ) -> None:
        """Add examples from finite float64[n] arrays. See ScoreSums.add for `rows` and `weights`."""
        weight = np.ones(len(labels)) if weights is None else weights / WEIGHT_ONE
        errors = predictions - labels

        # The Poisson deviance is 2 (y log(y / mean) - (y - mean)).
        is_non_negative = (labels >= 0) & (predictions >= 0)
        y = np.where(is_non_negative, labels, 0.0)
        mean = np.where(is_non_negative, predictions, 0.0)
        entropy = y * np.log(np.maximum(y, _LEAST))
        deviance = 2 * (entropy - y * np.log(np.maximum(mean, _LEAST)) - (y - mean))

        # The columns are the fields of SettledNumbers.
        terms = np.stack(
            [
                np.ones(len(labels)),
                weight,
                weight * labels,
                weight * predictions,
                weight * labels**2,
                weight * errors**2,
                weight * np.abs(errors),
                weight * deviance,
                weight * entropy,
            ],
            axis=1,
        )
        if rows is None:
            self._sums[0] += terms.sum(axis=0)
        else:
            np.add.at(self._sums, rows, terms)

    def to_totals(self, row: int = 0) -> SettledNumbers:
        return SettledNumbers(*self._sums[row].tolist())

    def summary(self, row: int = 0) -> MetricSummary:
        return self.to_totals(row).summary()

    def add_rows(self, other: NumberSums, rows: I64, into: I64) -> None:
        """Add the `rows` of `other`, which may be this object, to the rows `into`."""
        np.add.at(self._sums, into, other._sums[rows])

    def merge(self, other: NumberSums) -> None:
        """Add the sums of `other`, which has as many groups."""
        self._sums += other._sums

    def compact_rows(self, rows: I64) -> None:
        """Move row rows[i] to row i, and zero the remaining rows. `rows` must be unique."""
        kept = self._sums[rows]
        self._sums[:] = 0
        self._sums[: len(rows)] = kept

    def clear_rows(self, rows: I64) -> None:
        self._sums[rows] = 0

    def to_dict(self, n_rows: int | None = None) -> dict[str, Any]:
        """Serialize the sums of the first `n_rows` groups (default: all), for load()."""
        return {"numbers": self._sums[:n_rows].astype("<f8").tobytes()}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the sums from to_dict() output, zeroing any further groups. Raises MetricsError if invalid."""
        try:
            saved = np.frombuffer(state["numbers"], "<f8").reshape(-1, self._sums.shape[1])
        except (KeyError, TypeError, ValueError) as error:
            raise MetricsError(f"invalid metrics state: {error!r}") from error
        if len(saved) > len(self._sums):
            raise MetricsError("invalid metrics state: it has more sums than these settings allow")
        self._sums[:] = 0
        self._sums[: len(saved)] = saved
