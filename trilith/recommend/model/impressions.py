"""Read a record's impression data: its position, and in a feed also its click and the inputs that were served."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import Impressions
from trilith.model.columns.packed import packed_column_name
from trilith.model.features.counted import read_packed_values
from trilith.model.logged_columns import POSITION_COLUMN
from trilith.recommend.model.further_labels import read_further_labels

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.rows import InputRows
    from trilith.recommend.model.further_labels import FurtherLabel

_LARGEST_POSITION = 1e6


@dataclass(frozen=True, slots=True)
class ImpressionReader:
    """A reader of each record's position, click and other impression data, for Batch.impressions.

    inputs: The names of the inputs of a feed's click model, whose values were logged at serving time.
    labels: A feed's labels other than the click, such as a purchase.
    """

    inputs: tuple[str, ...] = ()
    labels: tuple[FurtherLabel, ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that are read if the records have them."""
        if not self.inputs:
            return (POSITION_COLUMN,)
        label_columns = (label.spec.column for label in self.labels)
        return (POSITION_COLUMN, packed_column_name(self.inputs), *label_columns)

    def blank_values(self, size: int) -> Impressions:
        """Return impression data that is all NaN, for `size` records that are not impressions."""
        width = 2 + len(self.inputs) + len(self.labels)  # with the position and the click
        return Impressions(np.full((size, width), np.nan, np.float32), len(self.labels))

    def extract(self, rows: InputRows, clicks: F32 | np.float32) -> Impressions:
        """Read the records' values. An impression without a position counts as the first of its slate."""
        impressions = self.blank_values(rows.size)
        impressions.positions[:] = 0
        impressions.clicks[:] = clicks

        if rows.has_typed_column(POSITION_COLUMN):
            positions = rows.numeric_column(POSITION_COLUMN, POSITION_COLUMN)
            is_valid = (positions.values >= 0) & (positions.values <= _LARGEST_POSITION)
            problem = "is not a position; count from 0"
            rows.reject(~(is_valid | positions.missing_mask), "selection", POSITION_COLUMN, problem)
            impressions.positions[is_valid] = positions.values[is_valid]

        if self.inputs and rows.has_typed_column(self.inputs[0]):
            self._read_unpacked_inputs(rows, impressions.inputs)
        read_packed_values(rows, self.inputs, impressions.inputs)

        if self.labels:
            impressions.labels[:] = read_further_labels(rows, impressions.clicks, self.labels)
        return impressions

    def _read_unpacked_inputs(self, rows: InputRows, out: F32) -> None:
        """Read the model inputs into `out` from a log with one column per input, as in Kafka. Reject invalid rows."""
        for name, column in zip(self.inputs, out.T, strict=True):
            if rows.has_typed_column(name):
                numbers = rows.numeric_column("feed", name)
                is_valid = np.abs(numbers.values) <= np.finfo(np.float32).max
                rows.reject(
                    ~(is_valid | numbers.missing_mask), "feed", name, "is not a finite number"
                )
                column[is_valid] = numbers.values[is_valid]
