"""Sample weights, read from a column."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import Text, key, section

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.rows import InputRows

# Keeps one example from permanently outweighing all others, and the integer metric sums in range.
LARGEST_WEIGHT = 1e6
_FEATURE = "weight"


@section
class WeightSpec:
    """The weight of each example in training and in metrics. An example with weight 3 counts three times.

    Use weights to correct for a log with downsampled negatives, or to express the value of an example.
    """

    schema_name = "WeightSection"

    column: Text = key(
        "Column that holds the example weight, from 0 (ignored in training and metrics) to 1,000,000. "
        "Records without a weight are quarantined.",
        "importance",
    )

    def extract(self, rows: InputRows) -> F32:
        """Return the weights as float32[n]. Rows without a valid weight are rejected and get 0.

        Raises FeatureError if the column is missing.
        """
        numbers = rows.numbers(_FEATURE, self.column)
        bad = ~((numbers.values >= 0.0) & (numbers.values <= LARGEST_WEIGHT))
        if bad.any():
            rows.reject(numbers.missing, _FEATURE, self.column, "is missing")
            rows.reject(bad, _FEATURE, self.column, "is not a number from 0 to 1,000,000")
        return np.where(bad, 0.0, numbers.values).astype(np.float32)
