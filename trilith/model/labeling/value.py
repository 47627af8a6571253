"""Combine the predictions for several labels into the value by which items are ranked."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32


class ValueFormula(NamedTuple):
    """A weighted sum of the labels' expected values. Both fields have one entry for each label.

    conditions: The indices of all labels that must be positive for the label to count.
    """

    weights: tuple[float, ...]
    conditions: tuple[tuple[int, ...], ...]

    def expected(self, predictions: F32) -> F32:
        """Return the value of an impression as float32[n], from conditional predictions (float32[n, labels])."""
        values = np.zeros(len(predictions), np.float32)
        for label, weight in enumerate(self.weights):
            if weight:
                factors = predictions[:, [label, *self.conditions[label]]]
                values += np.float32(weight) * factors.prod(axis=1)
        return values
