"""A kind of feature that the product does not know."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import key, section
from trilith.model.features import DenseFeature

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.rows import InputRows


@section
class Ratio(DenseFeature):
    """A number divided by another; 0 where there is none."""

    kind = "ratio"
    reads = "number"

    name: str
    column: str
    by: str = key("Column that it is divided by.", "views")

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column, self.by)

    def extract(self, rows: InputRows) -> F32:
        above, below = (rows.numeric_column(self.name, column).values for column in self.columns)
        with np.errstate(all="ignore"):
            found = above / below
        return np.where(np.isfinite(found), found, 0.0).astype(np.float32)
