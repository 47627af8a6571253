"""Find the rows and the records that belong to deleted IDs (docs/design/state.md#deletions).

`ids` always maps a column to sorted identities, as in ps.deletions.Deletions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features import Categorical, MultiValued
from trilith.model.features.rows import InputRows
from trilith.model.fids import IDENTITY_MASK, column_fids, slot_prefix
from trilith.model.recommender.exposure import CLICKED, OUTCOMES, VIEWS
from trilith.model.recommender.tables import (
    ITEMS,
    SEEN,
    TRAILS,
    USERS,
    hash_id_pairs,
    hidden_item_fids,
)
from trilith.ps.deletions import is_among
from trilith.ps.store.rows import mix64

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    import pyarrow as pa

    from trilith.base.arrays import U64, Bool
    from trilith.model.features import FeatureSpec

# The tables whose keys are hashes of a user and an item, and those that list these users and items.
PAIR_TABLES, USER_TABLES, ITEM_TABLES = (SEEN, CLICKED, TRAILS), (USERS, VIEWS), (ITEMS, OUTCOMES)
_IDENTITY, _NONE = np.uint64(IDENTITY_MASK), np.empty(0, np.uint64)
# A guest's trail has event numbers in place of items.
_TRAIL_EVENTS = 1 << 16
_CHUNK_KEYS = 1 << 20


def deleted_fids(features: FeatureSpec, ids: Mapping[str, U64]) -> U64:
    """Return the feature IDs of the deleted IDs, and those under which their hidden items are stored."""
    parts = [
        ids[feature.column] | slot_prefix(feature.name, feature.slot)
        for feature in features.features
        if isinstance(feature, Categorical | MultiValued) and feature.column in ids
    ]
    return np.concatenate([_NONE, *parts, *map(hidden_item_fids, parts)])


def own_row_keys(features: FeatureSpec, ids: Mapping[str, U64]) -> U64:
    """Return the sorted keys, in any table, of the rows that belong to one deleted ID alone."""
    keys = [deleted_fids(features, ids)]
    fids = keys[0][: len(keys[0]) // 2]
    slots = {feature.name: feature.slot for feature in features.fid_features}
    for name, salt in (key for enricher in features.enrichers for key in enricher.salted_keys):
        keys.append(fids[fids & ~_IDENTITY == slot_prefix(name, slots[name])] ^ salt)
    if features.pair_counts is not None:
        keys.append(label_count_keys(fids))
    return np.unique(np.concatenate(keys))


def label_count_keys(fids: U64) -> U64:
    """Return the keys of the pair counts that have a single ID."""
    return fids & ~_IDENTITY | mix64(mix64(fids)) & _IDENTITY


def pair_row_keys(users: U64, items: Iterable[U64], tables: Collection[str]) -> Iterator[U64]:
    """Yield, in chunks, every key that users can have in a model's PAIR_TABLES. `items` are the keys of ITEM_TABLES."""
    if not any(name in tables for name in PAIR_TABLES):
        return
    numbers = np.arange(_TRAIL_EVENTS if TRAILS in tables else 1, dtype=np.uint64)
    others = np.unique(np.concatenate([numbers, *items]) & _IDENTITY).astype(np.int64)
    step = max(1, _CHUNK_KEYS // len(others))
    for first in range(0, len(users), step):
        chunk = users[first : first + step, None]
        yield (hash_id_pairs(chunk, others) | chunk & ~_IDENTITY).ravel()


def deleted_record_mask(columns: pa.RecordBatch, ids: Mapping[str, U64]) -> Bool:
    """Return a mask of the records that have a deleted ID."""
    rows = InputRows(columns, np.zeros(columns.num_rows, np.int64))
    mask = np.zeros(rows.size, np.bool_)
    for name in filter(rows.has_typed_column, ids):
        mask |= is_among(column_fids(np.uint64(0), rows.id_column(name, name)), ids[name])
    return mask
