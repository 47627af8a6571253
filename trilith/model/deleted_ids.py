"""Find the rows and the records that belong to deleted IDs (docs/design/state.md#deletions).

`ids` always maps a column to sorted identities, as in ps.deletions.Deletions.

An identity is the low 48 bits of a feature ID, whose high 16 bits are its slot. Rows are keyed in two ways. An ID's own
rows have keys that follow from that ID alone. A recommender's pair rows have a hash of a user and an item as their key,
so they are found by hashing the user with each item in the user's history. If that history is incomplete, every known
item is tried.

A guest is a user who has not logged in. Its trail consists of pair rows too, with event numbers from 0 in place of items.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.columns.missing import MissingStrings
from trilith.model.features import Categorical, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.fids import IDENTITY_MASK, column_fids, slot_prefix
from trilith.model.recommender.exposure import CLICKED, OUTCOMES, VIEWS
from trilith.model.recommender.requests import Requests
from trilith.model.recommender.tables import (
    ITEMS,
    LOGINS,
    SEEN,
    TRAILS,
    USERS,
    hash_id_pairs,
    hidden_item_fids,
)
from trilith.ps.deletions import is_among, sorted_union
from trilith.ps.store.formats.rows import mix64

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    import pyarrow as pa

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.ps.status import TableCounter

# The keys of PAIR_TABLES are hashes of a user and an item. The other tables list these users and items.
PAIR_TABLES = SEEN, CLICKED, TRAILS
USER_TABLES = (USERS, VIEWS, LOGINS)
ITEM_TABLES = (ITEMS, OUTCOMES)
_IDENTITY = np.uint64(IDENTITY_MASK)
_NONE = np.empty(0, np.uint64)
# The search of a guest's trail covers the event numbers below this limit.
_TRAIL_EVENTS = 1 << 16
# Keys are produced in chunks, which bounds their memory.
_CHUNK_KEYS = 1 << 18
_CHUNK_USERS = 1 << 11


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


def ids_read_as_numbers(features: FeatureSpec) -> Iterator[tuple[Numeric, str]]:
    """Yield each numeric feature that reads the column of a categorical feature, with the latter's name."""
    names = {f.column: f.name for f in features.fid_features if isinstance(f, Categorical)}
    for feature in features.dense:
        if isinstance(feature, Numeric) and feature.column in names:
            yield feature, names[feature.column]


def own_row_keys(features: FeatureSpec, ids: Mapping[str, U64]) -> U64:
    """Return the sorted keys, in any table, of the rows that belong to one deleted ID alone."""
    fids = deleted_fids(features, ids)
    # Besides the ID itself, the keys are that of its hidden items, its salted keys in enrichers, and its label counts.
    keys = [fids, hidden_item_fids(fids)]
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


def purge_steps(
    fids: U64,
    items: Iterable[U64],
    tables: Mapping[str, TableCounter],
    read: Callable[[str, U64], Iterable[F32]],
) -> Iterator[tuple[Collection[str], Iterable[U64]]]:
    """Yield tables, and chunks of the users' keys in them. Histories come last, because they list the pairs.

    The chunks are computed lazily with `read`, so the caller must consume them before it deletes the histories.

    fids: The feature IDs of the deleted users.
    tables: The counters of each of the model's tables, summed over the shards, by its name.
    items: The keys of ITEM_TABLES, which are tried only for users whose histories lack some of their items.
    read: Returns each shard's rows of a table, with zeros for missing rows.
    """
    owners = np.append(fids, hidden_item_fids(fids))
    if len(fids) and any(name in tables for name in PAIR_TABLES):
        yield PAIR_TABLES, _pair_row_keys(owners, items, tables, read)
    yield USER_TABLES, [owners]


def _pair_row_keys(
    fids: U64,
    items: Iterable[U64],
    tables: Mapping[str, TableCounter],
    read: Callable[[str, U64], Iterable[F32]],
) -> Iterator[U64]:
    """Yield the keys that some users may have in PAIR_TABLES. These keys are hashes, so they must be recomputed."""
    has_trails = TRAILS in tables
    # A user's row in USERS lists the items of its pairs in SEEN, and its row in VIEWS lists those in CLICKED.
    history_tables = [
        history for pairs, history in ((SEEN, USERS), (CLICKED, VIEWS)) if pairs in tables
    ]

    incomplete = [_NONE]  # the users whose histories lack some of their items
    if _may_have_lost_histories(tables):
        incomplete.append(fids)  # even a stored history may have started after such a loss
    for users in np.array_split(fids, len(fids) // _CHUNK_USERS + 1):
        for table in history_tables:
            for rows in read(table, users):
                histories = Requests.from_rows(users, np.zeros(len(users)), rows.copy())
                has_item = histories.items >= 0
                yield _pair_keys(users.repeat(has_item.sum(axis=1)), histories.items[has_item])
                if has_trails:
                    yield _trail_keys(users, histories.events)
                incomplete.append(users[histories.forgotten > 0])
        if has_trails:
            # A login empties the guest's history. A guest has logged in if any bit of its row in LOGINS is set.
            incomplete += [users[rows.view(np.uint32).any(axis=1)] for rows in read(LOGINS, users)]

    # Pair those users with every item, and with every event number.
    incomplete_users = np.unique(np.concatenate(incomplete))
    # Without trails, the single number 0 keeps `partners` from being empty.
    event_numbers = np.arange(_TRAIL_EVENTS if has_trails else 1, dtype=np.uint64)
    partners = np.unique(np.concatenate([event_numbers, *items]) & _IDENTITY).astype(np.int64)
    users_per_chunk = max(1, _CHUNK_KEYS // len(partners))
    for first in range(0, len(incomplete_users), users_per_chunk):
        chunk = incomplete_users[first : first + users_per_chunk]
        yield _pair_keys(chunk[:, None], partners).ravel()


def _may_have_lost_histories(tables: Mapping[str, TableCounter]) -> bool:
    """Return whether a full table has ever evicted or refused a user's history, whose pairs may then remain."""
    counters = (tables[name] for name in USER_TABLES if name in tables)
    return any(counter.rows_evicted or counter.occurrences_refused for counter in counters)


def _trail_keys(guests: U64, events: I64) -> U64:
    """Return the keys of the events 0 to events[i] - 1 of each guest i."""
    counts = np.minimum(events, _TRAIL_EVENTS)
    starts = counts.cumsum() - counts
    # For example, the counts [2, 3] give the event numbers [0, 1, 0, 1, 2].
    event_numbers = np.arange(counts.sum()) - starts.repeat(counts)
    return _pair_keys(guests.repeat(counts), event_numbers)


def _pair_keys(users: U64, items: I64) -> U64:
    """Return the key of each pair, which is the hash of the pair in the user's slot. The arrays broadcast."""
    return hash_id_pairs(users, items) | (users & ~_IDENTITY)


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
