"""Checks on raw columns that exclude rows with missing or out-of-range values from training."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import key, section
from trilith.model.features.rows import MISSING, NOT_A_NUMBER

if TYPE_CHECKING:
    from trilith.model.features.rows import InputRows

SUBJECT = "check"


@section
class ColumnCheckSection:
    """The values allowed in a column. Records that fail the check are quarantined."""

    min: float | None = key(
        "Smallest value allowed in the column.", 0, ge=-1e300, le=1e300, default=None
    )
    max: float | None = key(
        "Largest value allowed in the column.", 10_000, ge=-1e300, le=1e300, default=None
    )
    required: bool = key("Whether to quarantine records without a value.", True, default=False)

    def apply(self, name: str, rows: InputRows) -> None:
        """Reject the rows that fail this check in column `name`. Raises FeatureError if it is missing."""
        has_bounds = self.min is not None or self.max is not None
        if has_bounds:
            numbers = rows.numeric_column(SUBJECT, name)
            if numbers.unreadable is not None:
                rows.reject(numbers.unreadable, SUBJECT, name, NOT_A_NUMBER)
            if self.min is not None:
                below = numbers.values < self.min
                rows.reject(below, SUBJECT, name, f"is below {self.min:g}")
            if self.max is not None:
                above = numbers.values > self.max
                rows.reject(above, SUBJECT, name, f"is above {self.max:g}")
            if self.required:
                rows.reject(numbers.missing_mask, SUBJECT, name, MISSING)
        elif self.required:
            column = rows.column(SUBJECT, name)
            is_null = column.is_null(nan_is_null=True).to_numpy(zero_copy_only=False)
            rows.reject(np.asarray(is_null, np.bool_), SUBJECT, name, MISSING)
