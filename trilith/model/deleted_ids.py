"""Find the rows and the records that belong to deleted IDs (docs/design/state.md#deletions).

`ids` always maps a column to sorted identities, as in ps.deletions.Deletions.

An identity is the low 48 bits of a feature ID, whose high 16 bits are its slot. An ID's *own rows* have keys that follow
from that ID alone. A PurgeRule finds its other rows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.base.hooks import Hook
from trilith.model.columns.missing import MissingStrings
from trilith.model.features import Categorical, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.fids import IDENTITY_MASK, column_fids, slot_prefix
from trilith.ps.deletions import is_among, sorted_union
from trilith.ps.store.formats.rows import mix64

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    import pyarrow as pa

    from trilith.base.arrays import F32, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.ps.status import TableCounter

# The tables of users' histories, which only a job that recommends has. They determine a model's PurgeRule.
USERS = "@users"
VIEWS = "@views"
_IDENTITY = np.uint64(IDENTITY_MASK)
_NONE = np.empty(0, np.uint64)


class PurgeRule:
    """Finds a deleted user's rows whose keys do not follow from its ID alone. This base class has no such rows.

    history_tables: The tables whose rows lead to those keys. They must keep a user's rows until the search has read them.
    item_tables: The tables that list the items, with which a user may have further rows.
    """

    history_tables: tuple[str, ...] = ()
    item_tables: tuple[str, ...] = ()

    def history_keys(self, fids: U64) -> U64:
        """Return the keys that users have in `history_tables`, which include their feature IDs."""
        return fids

    def steps(
        self,
        fids: U64,
        items: Iterable[U64],
        tables: Mapping[str, TableCounter],
        read: Callable[[str, U64], Iterable[F32]],
    ) -> Iterator[tuple[Collection[str], Iterable[U64]]]:
        """Yield tables, and chunks of the users' keys in them. The last step has `history_tables`.

        The chunks are computed lazily with `read`, so the caller must consume them before it deletes the histories.

        fids: The feature IDs of the deleted users.
        items: The keys of `item_tables`, which are tried only for users whose histories lack some of their items.
        tables: The counters of each of the model's tables, summed over the shards, by its name.
        read: Returns each shard's rows of a table, with zeros for missing rows.
        """
        del items, tables, read
        yield self.history_tables, [self.history_keys(fids)]


def find_purge_rule(tables: Collection[str]) -> PurgeRule:
    """Return the rule for a model with these tables.

    The tables decide, because a job that no longer recommends keeps its histories until they expire.
    """
    has_histories = USERS in tables or VIEWS in tables
    return _recommender_rule() if has_histories else PurgeRule()


def _recommender_rule() -> PurgeRule:
    return cast("PurgeRule", Hook.PURGE_RULE.load()())


def deleted_fids(features: FeatureSpec, ids: Mapping[str, U64]) -> U64:
    """Return the feature IDs of the deleted IDs."""
    parts = [
        ids[feature.column] | slot_prefix(feature.name, feature.slot)
        for feature in features.features
        if isinstance(feature, Categorical | MultiValued) and feature.column in ids
    ]
    return np.concatenate([_NONE, *parts])


def computed_id_sources(features: FeatureSpec) -> Iterator[tuple[str, str]]:
    """Yield the name of each computed ID feature with that of each categorical feature among its inputs."""
    inputs = {column.name: column.of for column in features.computed}
    sources = [feature for feature in features.features if isinstance(feature, Categorical)]
    for feature in features.features:
        if isinstance(feature, Categorical | MultiValued):
            for source in sources:
                if source.column in inputs.get(feature.column, ()):
                    yield feature.name, source.name


def computed_slot_source(features: FeatureSpec, slot: int) -> str | None:
    """Return a categorical feature from whose IDs some IDs of a slot are computed, or None.

    The rows of such a slot outlive a deletion, and only a caller that has the inputs can tell which to hide.
    """
    owners = features.slot_owners(slot)
    return next((source for name, source in computed_id_sources(features) if name in owners), None)


def ids_read_as_numbers(features: FeatureSpec) -> Iterator[tuple[Numeric, str]]:
    """Yield each numeric feature that reads the column of a categorical feature, with the latter's name."""
    names = {f.column: f.name for f in features.fid_features if isinstance(f, Categorical)}
    for feature in features.dense:
        if isinstance(feature, Numeric) and feature.column in names:
            yield feature, names[feature.column]


def own_row_keys(features: FeatureSpec, ids: Mapping[str, U64]) -> U64:
    """Return the sorted keys, in any table, of the rows that belong to one deleted ID alone."""
    fids = deleted_fids(features, ids)
    # Besides the ID itself, the keys are those of its histories, its salted keys in enrichers, and its label counts.
    keys = [fids if features.recommended is None else _recommender_rule().history_keys(fids)]
    slots = {feature.name: feature.slot for feature in features.fid_features}
    for enricher in features.enrichers:
        for name, salt in enricher.salted_keys:
            is_in_slot = (fids & ~_IDENTITY) == slot_prefix(name, slots[name])
            keys.append(fids[is_in_slot] ^ salt)
    if features.pair_counts is not None:
        keys.append(label_count_keys(fids))
    return sorted_union(*keys)


def label_count_keys(fids: U64) -> U64:
    """Return the keys of the pair counts that have a single ID."""
    return (fids & ~_IDENTITY) | (mix64(mix64(fids)) & _IDENTITY)


def deleted_record_mask(columns: pa.RecordBatch, ids: Mapping[str, U64]) -> Bool:
    """Return a mask of the records that have a deleted ID."""
    rows = InputRows(columns, np.zeros(columns.num_rows, np.int64))
    mask = np.zeros(rows.size, np.bool_)
    for name in filter(rows.has_typed_column, ids):
        # A model may hash fractions with or without rounding, depending on its recipe.
        for rules in (rows.missing, MissingStrings(rounds_fractions=True)):
            identities = column_fids(np.uint64(0), rows.id_column(name, name), rules)  # slot 0
            mask |= is_among(identities, ids[name])
    return mask
