"""The interface through which a job with selection rules reads the impression data of its records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import numpy as np

    from trilith.base.arrays import F32
    from trilith.model.batch import Impressions
    from trilith.model.features.rows import InputRows


class ReadsImpressions(Protocol):
    """A reader of each record's position, click and other impression data, for Batch.impressions."""

    @property
    def inputs(self) -> tuple[str, ...]:
        """The names of the inputs of a feed's click model, whose values were logged at serving time."""
        ...

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that are read if the records have them."""
        ...

    def blank_values(self, size: int) -> Impressions:
        """Return impression data that is all NaN, for `size` records that are not impressions."""
        ...

    def extract(self, rows: InputRows, clicks: F32 | np.float32) -> Impressions:
        """Read the records' values, and reject the records whose values are invalid."""
        ...
