"""Columns that decide the label in all samples: copies of it, and what is known only afterwards."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout

# So few examples, or so few of either label, prove nothing.
_LEAST_EXAMPLES, _LEAST_OF_A_LABEL = 500, 25
# A feature with more ids, such as a user's, decides the label of most by having each once.
_MOST_IDS = 50


class Revealed:
    """Looks in batches of examples for features of which each value has one label, 0 or 1."""

    def __init__(self, layout: FeatureLayout) -> None:
        self._numbers = layout.numbers
        # By feature and id, the labels seen. A feature goes once an id has had both, or there are too many.
        self._ids: dict[str, dict[int, float]] = {field.name: {} for field in layout.fields}
        # By feature and label, the least and the largest number.
        self._ranges: dict[str, dict[float, tuple[float, float]]] = {
            name: {} for name in layout.spans if name not in layout.vectors
        }
        self._counts = {0.0: 0, 1.0: 0}

    def add(self, batch: Batch) -> None:
        """Take down a batch whose labels are 0 and 1."""
        if batch.labels is None:
            return
        usable = np.flatnonzero(np.isin(batch.labels, list(self._counts)))
        if not usable.size:
            return
        labels = batch.labels[usable]
        for label in self._counts:
            self._counts[label] += int(np.count_nonzero(labels == label))
        for name in list(self._ids):
            column = batch.columns[name]
            if column.offsets is not None or not self._add_ids(name, column.fids[usable], labels):
                del self._ids[name]
        for name in list(self._ranges):
            if not self._add_numbers(name, batch.dense[usable, self._numbers.index(name)], labels):
                del self._ranges[name]

    def names(self) -> list[str]:
        """The features that decide the label, as far as was seen."""
        if (
            sum(self._counts.values()) < _LEAST_EXAMPLES
            or min(self._counts.values()) < _LEAST_OF_A_LABEL
        ):
            return []
        return [*self._ids, *self._ranges]

    def _add_ids(self, name: str, fids: U64, labels: F32) -> bool:
        """Whether each id still has one label."""
        known = self._ids[name]
        pairs = np.unique(np.stack([fids, labels.astype(np.uint64)]), axis=1)
        for fid, label in pairs.T.tolist() if pairs.shape[1] <= 2 * _MOST_IDS else ():
            if known.setdefault(fid, label) != label:
                return False
        return pairs.shape[1] <= 2 * _MOST_IDS and len(known) <= _MOST_IDS

    def _add_numbers(self, name: str, numbers: F32, labels: F32) -> bool:
        """Whether a threshold still parts the labels. A missing number is the least of all."""
        known = self._ranges[name]
        values = np.nan_to_num(numbers, nan=-np.inf)
        for label in self._counts:
            own = values[labels == label]
            if own.size:
                least, most = known.get(label, (np.inf, -np.inf))
                known[label] = min(least, float(own.min())), max(most, float(own.max()))
        if len(known) < 2:
            return True
        (low, high), (other_low, other_high) = known[0.0], known[1.0]
        return high < other_low or other_high < low
