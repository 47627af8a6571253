"""Combine the predictions for several labels into the value by which items are ranked."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64

# The name of the value in scored files and exports.
EXPECTED_VALUE = "expected_value"
# The logarithm becomes linear below this share of a baseline's value, even without negative terms.
_LEAST_SHARE = 0.01
# Keeps a unit above 0 if all terms of the baseline are 0.
_LEAST_UNIT = 1e-30


class ValueFormula(NamedTuple):
    """A weighted sum of the labels' expected values. Both fields have one entry for each label.

    conditions: The indices of all labels that must be positive for the label to count.
    """

    weights: tuple[float, ...]
    conditions: tuple[tuple[int, ...], ...]

    def expected(self, predictions: F32) -> F32:
        """Return the value of an impression as float32[n], from conditional predictions (float32[n, labels])."""
        values: F32 = self._terms(predictions).sum(axis=1)
        return values

    def on_log_scale(self, predictions: F32, baselines: I64) -> F32:
        """Return the values on a scale on which effects add up, as they do for logits.

        This is the logarithm plus a constant if no term is negative. Otherwise it is linear near 0, in units of
        the negative terms of the row baselines[i]. Rows with the same baseline keep their order.

        baselines: int64[n], for each row of `predictions`, the index of the row that sets its unit.
        """
        terms = self._terms(predictions).astype(np.float64)
        # A negative term adds its full size to the unit, and a positive term adds _LEAST_SHARE of it. arcsinh(x) is
        # about x near 0, and about log(2 x) for a large x.
        unit_of_row = np.maximum(-terms, _LEAST_SHARE * terms).sum(axis=1)
        units = unit_of_row[baselines] + _LEAST_UNIT
        return np.asarray(np.arcsinh(terms.sum(axis=1) / units), np.float32)

    def _terms(self, predictions: F32) -> F32:
        """Return each label's weight times its prediction and those of its conditions, as float32[n, labels]."""
        terms: F32 = predictions * np.array(self.weights, np.float32)
        for label, conditions in enumerate(self.conditions):
            for condition in conditions:
                terms[:, label] *= predictions[:, condition]
        return terms
