"""The base class of the readers of labels and event weights."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, U8
    from trilith.model.features.rows import InputRows
    from trilith.model.labeling.sample_weights import WeightSpec


class Target:
    """The columns and rules of a training target. The defaults suit records that all have labels."""

    __slots__ = ()

    # Whether a record without a label is valid. In a recommender, it is a user event or adds an item to the catalog.
    has_events: ClassVar[bool] = False

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that every source must have."""
        raise NotImplementedError

    @property
    def optional_columns(self) -> tuple[str, ...]:
        """The columns that are read if the source has them."""
        return ()

    @property
    def label_columns(self) -> tuple[str, ...]:
        """The columns that hold labels. A recommender's user, item and event columns are not among them."""
        return self.columns

    @property
    def example_columns(self) -> tuple[str, ...]:
        """The columns that mark an example. A record with a value in any of them is not a catalog update."""
        return self.columns

    def required_slate_columns(self, columns: Sequence[str]) -> Sequence[str]:
        """Given the columns that identify a slate, return those that every record must have."""
        return columns

    def hashable_columns(self, columns: Sequence[str]) -> Sequence[str]:
        """Given the features' columns, return those whose values a file reader may replace with hashes."""
        return columns

    def update_key(self, item: str | None) -> str | None:
        """Return the feature `item` if a record with nothing but an item ID adds that item to the catalog, or else None."""
        return item

    def clicks(self, rows: InputRows) -> F32 | np.float32:
        """Return each record's click label for Impressions.clicks. Only a feed has these labels."""
        return np.float32(0)

    def read_weights(self, weight: WeightSpec, rows: InputRows, labels: F32) -> F32:
        """Return each record's training weight. A subclass may also apply the weights to `labels`, in place."""
        return weight.extract(rows)

    def classify(self, kinds: U8 | None, labels: F32, clicks: F32 | np.float32) -> U8 | None:
        """Return the records' kinds. A subclass assigns the kinds that depend on labels, such as EVENT and LISTING."""
        return kinds
