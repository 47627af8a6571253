"""The IDs that a job has deleted for good (docs/design/state.md#deletions)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64, Bool


@dataclass(frozen=True)
class Deletions:
    """An immutable list of deleted IDs, by the column that holds them, so that it applies to any model.

    ids: Sorted identities, which are the low 48 bits of feature IDs.
    purged_at: For each entry of `ids`, the epoch from which checkpoints lack all its rows. It is 0 while the ID is
        *pending*, which means that there is no such checkpoint yet.
    version: Identifies a saved list, and only rises.
    """

    ids: dict[str, U64] = field(default_factory=dict, compare=False)
    purged_at: dict[str, U64] = field(default_factory=dict, compare=False)
    version: int = 0

    @property
    def pending(self) -> dict[str, U64]:
        """The IDs that may still have rows in the newest checkpoint."""
        return {
            column: self.ids[column][epochs == 0]
            for column, epochs in self.purged_at.items()
            if 0 in epochs
        }

    def with_ids(self, added: Mapping[str, U64], purged_at: int = 0) -> Deletions:
        """Return a copy that also lists the IDs in `added`. Those of them that are new or pending get `purged_at`."""
        ids = dict(self.ids)
        epochs = dict(self.purged_at)
        for column, new_ids in added.items():
            empty = new_ids[:0]
            all_ids = np.append(ids.get(column, empty), new_ids)
            all_epochs = np.append(epochs.get(column, empty), np.zeros_like(new_ids))

            # An ID that is listed already comes first, so it keeps its epoch.
            ids[column], first_indexes = np.unique(all_ids, return_index=True)
            epochs[column] = all_epochs[first_indexes]

            needs_epoch = (epochs[column] == 0) & np.isin(ids[column], new_ids)
            epochs[column][needs_epoch] = purged_at
        return Deletions(ids, epochs, self.version)

    def merged(self, ids: Mapping[str, U64]) -> Deletions:
        """Return a copy that also lists these IDs as pending, or this object if it has them all."""
        added = {}
        for column, wanted in ids.items():
            listed = self.ids.get(column)
            missing = wanted if listed is None else wanted[~is_among(wanted, listed)]
            if len(missing):
                added[column] = missing
        return self.with_ids(added) if added else self

    def as_of(self, epoch: int) -> Deletions:
        """Return a copy in which the IDs that were purged after `epoch` are pending, as that checkpoint may hold them."""
        epochs = {
            column: np.where(purged_at <= epoch, purged_at, np.uint64(0))
            for column, purged_at in self.purged_at.items()
        }
        return replace(self, purged_at=epochs)


NO_DELETIONS = Deletions()


def is_among(values: U64, ascending: U64) -> Bool:
    """Return a mask of the values that a sorted, nonempty array has."""
    mask: Bool = ascending.take(ascending.searchsorted(values), mode="clip") == values
    return mask
