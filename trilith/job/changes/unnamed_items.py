"""Warn if a job recommends items whose original IDs a checkpoint lacks.

A response needs an item's original ID, which only a job with serve.recommend or keep_names stores. It cannot be
recovered from the feature ID, which may be a hash.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.units import WarningMessage
from trilith.ps.state.names import filter_name_tables
from trilith.ps.store.changes.compatibility import expand_reset_names

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.model.features import FeatureSpec
    from trilith.ps.store.manifest import Manifest


def unnamed_item_warnings(
    features: FeatureSpec, manifest: Manifest, reset: Collection[str]
) -> tuple[str, ...]:
    """Return one warning if the checkpoint has embeddings of the recommended items, but none of their original IDs.

    features: The job's features, fitted to the checkpoint.
    reset: The parts of the model that start empty.
    """
    by_name = {feature.name: feature for feature in features.fid_features}
    if features.recommended not in by_name or not manifest.has_trained_model:
        return ()

    item = by_name[features.recommended]
    stored = manifest.description
    table = stored.tables.get(item.table)
    is_stored = table is not None and item.slot in table.slots
    is_reset = {item.table, f"{item.table}.{item.slot}"} & expand_reset_names(stored, reset)
    if not is_stored or is_reset or _may_have_names(manifest, item.slot):
        return ()

    return (
        WarningMessage(
            f"the model was trained without serve.recommend, so it lacks the original IDs of {item.name}, and "
            "recommends an item only once a new record has it; to recommend all items now, send each as a "
            "catalog update (trilith items update), which keeps its weights, or train again in a new store"
        ),
    )


def _may_have_names(manifest: Manifest, slot: int) -> bool:
    """Return whether a table of original IDs covers the slot, and is not known to be empty."""
    tables = manifest.description.tables
    return any(
        slot in tables[name].slots and manifest.rows.get(name) != 0
        for name in filter_name_tables(tables)
    )
