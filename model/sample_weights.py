"""Sample weights: a column that says how many examples each example counts for."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import Text, key, section

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.rows import Rows

# One example must not outweigh all others for good; metrics sum losses in integers up to here.
LARGEST_WEIGHT = 1e6
_FEATURE = "weight"


@section
class WeightSpec:
    """How many examples each example counts for, in learning and in metrics: 3 is as if it came three times.

    Weights correct for a log that holds only a share of its negatives, or say what an example is worth.
    """

    schema_name = "WeightSection"

    column: Text = key(
        "Column with the weight, from 0 (teaches nothing, counts nothing) to 1,000,000. A "
        "record without one is quarantined.",
        "importance",
    )

    def extract(self, rows: Rows) -> F32:
        """Weights, float32[n]. A row without a usable one is rejected and has 0.

        Raises FeatureError for a missing column.
        """
        numbers = rows.numbers(_FEATURE, self.column)
        bad = ~((numbers.values >= 0.0) & (numbers.values <= LARGEST_WEIGHT))
        if bad.any():
            rows.reject(numbers.missing, _FEATURE, self.column, "is missing")
            rows.reject(bad, _FEATURE, self.column, "is not a number from 0 to 1,000,000")
        return np.where(bad, 0.0, numbers.values).astype(np.float32)
