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
            wanted = sorted_union(new_ids)
            if column not in ids:
                ids[column] = wanted
                epochs[column] = np.full_like(wanted, purged_at)
                continue

            # The list may be long, so the IDs are inserted without sorting it again.
            listed = ids[column]
            missing = _missing_from(listed, wanted)
            places = listed.searchsorted(missing)
            ids[column] = np.insert(listed, places, missing)
            epochs[column] = np.insert(epochs[column], places, 0)

            entries = ids[column].searchsorted(wanted)
            epochs[column][entries[epochs[column][entries] == 0]] = purged_at
        return Deletions(ids, epochs, self.version)

    def merged(self, ids: Mapping[str, U64]) -> Deletions:
        """Return a copy that also lists these IDs as pending, or this object if it has them all."""
        added = self.unlisted(ids)
        return self.with_ids(added) if added else self

    def unlisted(self, ids: Mapping[str, U64]) -> dict[str, U64]:
        """Return those of `ids` that this list lacks, without the columns that have none."""
        unlisted = {}
        for column, wanted in ids.items():
            missing = _missing_from(self.ids.get(column, wanted[:0]), wanted)
            if len(missing):
                unlisted[column] = missing
        return unlisted

    def as_of(self, epoch: int) -> Deletions:
        """Return a copy in which the IDs that were purged after `epoch` are pending, as that checkpoint may hold them."""
        epochs = {
            column: np.where(purged_at <= epoch, purged_at, np.uint64(0))
            for column, purged_at in self.purged_at.items()
        }
        return replace(self, purged_at=epochs)


NO_DELETIONS = Deletions()


def sorted_union(*parts: U64) -> U64:
    """Return the sorted distinct values of some arrays.

    This takes linear time if the arrays are sorted, and is much faster than np.union1d(), which hashes and then sorts.
    """
    values = np.concatenate(parts)
    runs = np.count_nonzero(values[1:] <= values[:-1]) + 1
    if runs == 1:
        return values

    # The stable sort merges sorted runs, but is slower than the default one on values in a random order.
    has_long_runs = runs < len(values) // 100
    values.sort(kind="stable" if has_long_runs else None)

    is_first = np.ones(len(values), np.bool_)
    is_first[1:] = values[1:] != values[:-1]
    return values[is_first]


def _missing_from(ascending: U64, values: U64) -> U64:
    """Return the values that a sorted array lacks."""
    # Two versions of a long list mostly differ in one place, so their common start and end need no search.
    values = values[_common_length(ascending, values) :]
    values = values[: len(values) - _common_length(ascending[::-1], values[::-1])]
    return values[~is_among(values, ascending)] if len(ascending) else values


def _common_length(first: U64, second: U64) -> int:
    """Return the number of values with which both arrays begin."""
    length = min(len(first), len(second))
    is_different = first[:length] != second[:length]
    return int(is_different.argmax()) if is_different.any() else length


def is_among(values: U64, ascending: U64) -> Bool:
    """Return a mask of the values that a sorted, nonempty array has."""
    mask: Bool = ascending.take(ascending.searchsorted(values), mode="clip") == values
    return mask
