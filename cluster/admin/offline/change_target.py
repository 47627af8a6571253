"""The embeddings that a consumer of changes should have: its selected features, without the deleted IDs."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import SpecError
from trilith.cluster.admin.offline.change_version import deletions_digest
from trilith.ps.deletions import sorted_union
from trilith.ps.features import resolve_slot
from trilith.ps.store.reading.deleted_rows import NO_KEYS, stored_deleted_fids
from trilith.ps.store.reading.inspection import embedding_tables
from trilith.ps.store.records.deletions import FIRST_EPOCH

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import U64
    from trilith.cluster.admin.offline.change_version import ChangeVersion
    from trilith.ps.deletions import Deletions
    from trilith.ps.features import FeatureDescription
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.changed_rows import Selection

_CROSS = "cross"
_SLOT_SHIFT = np.uint64(48)


class ChangeTarget(NamedTuple):
    """The state that a consumer has after a read."""

    manifest: Manifest
    selection: Selection
    deletions: Deletions


def select_slots(manifest: Manifest, features: Sequence[str] | None) -> Selection:
    """Return the slots of some features by table, or all embedding tables for None. Raises SpecError."""
    tables = embedding_tables(manifest)
    if features is None:
        return dict.fromkeys(tables)

    described = manifest.description.features or ()
    choices = [feature.name for feature in described if feature.table in tables]
    slots: dict[str, set[int]] = {}
    for name in features:
        if name not in choices:
            raise SpecError(
                f"the model has no embeddings of a feature {name!r}; choose from: "
                f"{', '.join(choices) or 'none'}"
            )
        slot, table = resolve_slot(described, name)
        slots.setdefault(table, set()).add(slot)
    return {table: sorted(slots[table]) for table in sorted(slots)}


def _selected_features(target: ChangeTarget) -> Iterator[tuple[str, FeatureDescription]]:
    """Yield each selected feature with its table."""
    for feature in target.manifest.description.features or ():
        if feature.table is not None and feature.table in target.selection:
            slots = target.selection[feature.table]
            if slots is None or feature.slot in slots:
                yield feature.table, feature


def has_crosses(target: ChangeTarget) -> bool:
    return any(feature.kind == _CROSS for _, feature in _selected_features(target))


def newly_deleted(version: ChangeVersion, target: ChangeTarget, omitted: U64) -> dict[str, U64]:
    """Return the keys of deleted IDs that a consumer at this version may still have, by table.

    Blocks are not enough, because a deletion applies before its purge, and an erasure writes no block.
    """
    deletions = target.deletions
    if deletions_digest(deletions) == version.deletions:
        return {}

    # The epoch of an erased ID does not tell when it was erased, and that of a pending ID is 0.
    ids = {
        column: deletions.ids[column][(epochs <= FIRST_EPOCH) | (epochs > version.epoch)]
        for column, epochs in deletions.purged_at.items()
    }
    fids = stored_deleted_fids(target.manifest.description.features, ids)

    deleted: dict[str, U64] = {}
    for table, feature in _selected_features(target):
        keys = omitted if feature.kind == _CROSS else fids
        in_slot = keys[keys >> _SLOT_SHIFT == feature.slot]
        deleted[table] = sorted_union(deleted.get(table, NO_KEYS), in_slot)
    return deleted


def count_erased(deletions: Deletions) -> int:
    return sum(int((epochs == FIRST_EPOCH).sum()) for epochs in deletions.purged_at.values())
