"""Detect label leakage: features that determine the label in all samples."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout

# Fewer examples, in total or of either label, are inconclusive.
_LEAST_EXAMPLES, _LEAST_OF_A_LABEL = 500, 25
# A feature with more IDs, such as a user ID, may seem to determine the label because each ID is rare.
_MOST_IDS = 50


class LeakageDetector:
    """Finds features whose value always implies the same binary label."""

    def __init__(self, layout: FeatureLayout) -> None:
        self._numbers = layout.numbers
        # The label seen for each feature and ID. A feature is dropped on a conflict, or if it has too many
        # IDs.
        self._ids: dict[str, dict[int, float]] = {field.name: {} for field in layout.fields}
        # The range of values for each numeric feature and label.
        self._ranges: dict[str, dict[float, tuple[float, float]]] = {
            name: {} for name in layout.dense_slices if name not in layout.vectors
        }
        self._counts = {0.0: 0, 1.0: 0}

    def add(self, batch: Batch) -> None:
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

    def leaking_features(self) -> list[str]:
        """Return the features that determine the label in all examples so far."""
        if (
            sum(self._counts.values()) < _LEAST_EXAMPLES
            or min(self._counts.values()) < _LEAST_OF_A_LABEL
        ):
            return []
        return [*self._ids, *self._ranges]

    def _add_ids(self, name: str, fids: U64, labels: F32) -> bool:
        """Record a feature's IDs and labels, and return whether every ID has always had the same label."""
        known = self._ids[name]
        pairs = np.unique(np.stack([fids, labels.astype(np.uint64)]), axis=1)
        for fid, label in pairs.T.tolist() if pairs.shape[1] <= 2 * _MOST_IDS else ():
            if known.setdefault(fid, label) != label:
                return False
        return pairs.shape[1] <= 2 * _MOST_IDS and len(known) <= _MOST_IDS

    def _add_numbers(self, name: str, numbers: F32, labels: F32) -> bool:
        """Record a numeric feature's values, and return whether one threshold still separates the two labels."""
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
