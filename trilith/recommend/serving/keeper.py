"""Keep the item catalog in sync with its replica: new items first, then changed ones, then all the rest.

The catalog is updated by polling the replica's embeddings. Polling also works after a rollback or resharding,
and in child processes that only map the shared memory.

The writer (keeper_thread) repeats these steps:

1. scan_changes() queues the items whose rows were written.
2. catch_up() computes their *factors*, which are the bias and embedding that a search uses.
3. rebuild_index_step() maintains the approximate index of a large catalog.
4. refresh_next_chunk() advances the *sweep*, a cyclic pass over all items.

The sweep is needed because factors also depend on shared weights, such as a *tower*: the part of a PyTorch module
that computes item vectors.

Only the writer changes the keeper, except for the cache `_masks`, which any thread may replace as a whole. Request
threads search without a lock. They read `groups` and `catalog.items` once, because the writer may replace either. A
result may be slightly out of date, so callers recheck it against the replica.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.errors import MissingExtraError
from trilith.model.fids import is_anonymous, slot_prefix
from trilith.ps.state.names import (
    MOST_NAME_BYTES,
    filter_name_tables,
    has_overlong_name,
    untruncated_name_mask,
)
from trilith.recommend.serving.approximate import IvfIndex
from trilith.recommend.serving.catalog import ItemCatalog
from trilith.recommend.serving.factors import attribute_names
from trilith.recommend.serving.filters import RESTOCKED, filter_mask
from trilith.recommend.serving.towers import TowerFactoriser, build_factoriser
from trilith.serving.replica.row_store import RowChanges

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.recommend.serving.catalog import CatalogItems
    from trilith.recommend.serving.factors import DescribesItems
    from trilith.recommend.serving.filters import AttributeFilter
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.row_store import RowReader
    from trilith.serving.replica.weights import WeightSource

logger = logging.getLogger(__name__)

# Items processed per step.
_CHUNK = 1_024
# The IVF index is retrained when the catalog has doubled, or after this many updates per item.
_MOVES = 8
# The most chunks that one step adds to an IVF index that is being built, and to the one in use.
_BUILD_CHUNKS = 16
_EXTEND_CHUNKS = 2
# An approximate search fetches this many times k items, with filters and without, because some will be dropped.
_OVERSAMPLING_WITH_FILTERS = 8
_OVERSAMPLING = 2
# The sweep hurries while it changes a tower's vectors by more than this share of their spread.
_MOST_DRIFT = 0.05
# The drift is measured on one of this many items.
_DRIFT_STRIDE = 16


class _WithdrawalMasks(NamedTuple):
    """Masks of the catalog's items, and the versions of the withdrawals and the catalog for which they hold."""

    versions: object
    is_searchable: Bool
    is_restocked: Bool


def recommendable_mask(fids: U64, weights: WeightSource) -> Bool:
    """Return a mask of the feature IDs that can be recommended: real items whose original ID is stored."""
    return untruncated_name_mask(fids, partial(read_rows, weights)) & ~is_anonymous(fids)


def read_rows(weights: WeightSource, table: str, fids: U64) -> F32:
    return weights.read({table: fids}).rows[table]


def warm_up_catalog(described: DescribesItems, spec: FeatureSpec) -> None:
    """Call each kernel of a catalog once, so that no request waits for compilation."""
    catalog = ItemCatalog(described.dim, attribute_names(spec))
    fids = np.array([slot_prefix(described.item.name, described.item.slot)], np.uint64)
    catalog.put(fids, described.item_factors(fids))
    catalog.items.top_k(np.zeros(described.dim, np.float32), 1, catalog.items.is_there)
    catalog.warm_up_change_scan()


class CatalogKeeper:
    """Keeps the retrieval item catalog and its IVF index up to date. Allows one writer and many readers."""

    def __init__(
        self, predictor: Predictor, exact_up_to: int | None, items: DescribesItems | None = None
    ) -> None:
        """Create the keeper.

        exact_up_to: A catalog with more items gets an IVF index. With None, the search is always exact.
        items: Computes the catalog's entries. By default, they are the model's factors.
        """
        self.replica = predictor.replica
        self._weights = predictor.weights
        self._factoriser = items or build_factoriser(predictor)
        self._has_towers = isinstance(self._factoriser, TowerFactoriser)
        self.is_drifting = False
        self._state_tables = [enricher.table for enricher in predictor.spec.enrichers]
        self._exact_up_to = exact_up_to

        self.catalog = ItemCatalog(self._factoriser.dim, attribute_names(predictor.spec))
        # The IVF index in use, the one being built, and the number of item updates since that build began.
        self.groups: IvfIndex | None = None
        self._next_index: IvfIndex | None = None
        self._moves = 0

        # A change tracker for each shard's part of the item's table and of the name tables.
        self._watched: dict[RowReader, RowChanges] = {}
        # The last result of _observe_model().
        self._model_version: object = None
        # Chunks of feature IDs that wait for catch_up().
        self._new: deque[U64] = deque()
        self._changed: deque[U64] = deque()
        # Whether the item at each position is queued as changed.
        self._is_queued = np.zeros(0, np.bool_)
        # The sweep's next position in the catalog.
        self._sweep_position = 0
        # The number of positions that the sweep has yet to refresh since the model last changed.
        self._stale_count = 0
        # The number of chunks that the sweep may still refresh before the next scan.
        self._sweep_chunks = math.inf
        # Items of the last scan that the next scan queues once more.
        self._rechecked = np.empty(0, np.uint64)

        self._has_warned = False
        self._withdrawals = predictor.withdrawals
        self._masks: _WithdrawalMasks | None = None

    def scan_changes(self, sweep_share: float | None = None) -> None:
        """Scan the replica for new and changed items, and queue them.

        sweep_share: The share of all items to refresh until the next scan, but at least a chunk. None is no limit.
        """
        item = self._factoriser.item
        tables = (*filter_name_tables(self.replica.store_factories), item.table)
        readers = [reader for name in tables for reader in self.replica.row_readers(name)]
        self._watched = {
            reader: self._watched.get(reader) or RowChanges(reader, item.slot) for reader in readers
        }

        written = np.concatenate([rows.take_changed_fids() for rows in self._watched.values()])
        fids = np.sort(np.append(written, self._rechecked))
        # An item's attributes may come from another shard than its embedding, and so arrive later. The next scan
        # therefore queues up to a chunk of these items again.
        recheck_count = _CHUNK if self.replica.shard_count > 1 else 0
        self._rechecked = written[:recheck_count].copy()
        duplicates = np.flatnonzero(fids[1:] == fids[:-1])
        self._queue_items(np.delete(fids, duplicates))

        size = len(self.catalog.items.fids)
        self._sweep_chunks = (
            math.inf if sweep_share is None else max(1, round(sweep_share * size / _CHUNK))
        )
        version = self._observe_model(readers)
        if version != self._model_version:
            self._model_version = version
            # The sweep also passes the positions of the items that are about to be added.
            self._stale_count = size + _CHUNK * len(self._new) if size else 0

    def _queue_items(self, fids: U64) -> None:
        """Queue distinct items as new or as changed, depending on whether the catalog has them."""
        catalog = self.catalog
        places = catalog.indices_of(fids)

        size = len(catalog.items.fids)
        if len(self._is_queued) < size:  # this at least doubles its length
            self._is_queued = np.append(self._is_queued, np.zeros(size, np.bool_))
        # Newest first, because everything counts as changed after a base snapshot.
        self._new.extendleft(_split_into_chunks(fids[places < 0]))
        changed = np.sort(places[places >= 0])
        changed = changed[~self._is_queued[changed]]
        self._is_queued[changed] = True
        self._changed.extendleft(_split_into_chunks(catalog.items.fids[changed]))

    def _observe_model(self, item_readers: list[RowReader]) -> object:
        """Return a value that changes whenever the items' factors may have changed."""
        item = self._factoriser.item
        readers = item_readers + [
            reader for name in self._state_tables for reader in self.replica.row_readers(name)
        ]
        # The factors of any fixed ID, here the one with the identity 0, reveal a change of the tower's layers.
        probe = np.array([slot_prefix(item.name, item.slot)], np.uint64)
        return (
            self.replica.version().newest_event_ts_us,
            [(id(reader), reader.write_count) for reader in readers],
            # Large layers arrive at their own pace, possibly after the last row.
            self._has_towers and self._factoriser.item_factors(probe).factors.tobytes(),
        )

    def load(self, fids: U64) -> None:
        """Add these items and refresh all others. This replaces scan_changes() if no replica holds the weights."""
        items = self.catalog.items
        for chunk in _split_into_chunks(np.union1d(fids, items.fids[items.is_there])):
            self._refresh_items(chunk)

    def searchable_items(self, only: I64 | None = None) -> CatalogItems:
        """Return a view of the catalog in which `is_there` is False for withdrawn items.

        If there are withdrawals, the view also has the attribute RESTOCKED.

        only: If given, `is_there` is also False for all items except those with these identities.
        """
        withdrawals = self._withdrawals.current
        # The version is read before the items, so a concurrent change makes the next call rebuild the masks.
        version = self.catalog.membership_version
        items = self.catalog.items
        if len(withdrawals.keys):
            size = len(items.fids)
            versions = withdrawals, version, size
            masks = self._masks
            if masks is None or masks.versions != versions:
                is_searchable = items.is_there & ~self._mask_of(withdrawals.items, size)
                is_restocked = self._mask_of(withdrawals.restocked_items(), size)
                masks = self._masks = _WithdrawalMasks(versions, is_searchable, is_restocked)
            attributes: dict[str, Any] = {**items.attributes, RESTOCKED: masks.is_restocked}
            items = items._replace(is_there=masks.is_searchable, attributes=attributes)

        if only is None:
            return items
        return items._replace(is_there=items.is_there & self._mask_of(only, len(items.fids)))

    def _mask_of(self, identities: I64, size: int) -> Bool:
        """Return which of the first `size` positions hold the items with these identities."""
        item = self._factoriser.item
        mask = np.zeros(size, np.bool_)
        fids = identities.astype(np.uint64) | slot_prefix(item.name, item.slot)
        places = self.catalog.indices_of(fids)
        # Unknown items have the index -1, and items added since the caller took its view may lie beyond `size`.
        mask[places[(places >= 0) & (places < size)]] = True
        return mask

    def search(
        self, user_vector: F32, k: int, filters: Sequence[AttributeFilter], only: I64 | None = None
    ) -> U64:
        """Return the feature IDs of the top k items that pass the filters, or all if there are fewer."""
        index = self.groups
        if index is not None:
            oversampling = _OVERSAMPLING_WITH_FILTERS if filters else _OVERSAMPLING
            places = index.top_k(user_vector, k * oversampling)
            # The items are read after the search, so that they include every position that the index returned.
            items = self.searchable_items(only)
            attributes = {name: values[places] for name, values in items.attributes.items()}
            places = places[filter_mask(filters, attributes, items.is_there[places])]
            if len(places) >= k:
                return items.fids[places[:k]]

        # Search exactly if there is no index, or too few of its results pass the filters.
        items = self.searchable_items(only)
        allowed = filter_mask(filters, items.attributes, items.is_there)
        return items.fids[items.top_k(user_vector, k, allowed)]

    def request_rescan(self) -> None:
        """Make the next scan_changes() rescan all items."""
        # A new RowChanges reports all rows of its table as changed.
        self._watched = {}
        self._new.clear()

    @property
    def has_all_items(self) -> bool:
        """Whether the catalog has every item that scan_changes() has found."""
        return not self._new

    @property
    def lags_towers(self) -> bool:
        """Whether some vectors come from an earlier version of an item tower."""
        return self._has_towers and self._stale_count > 0

    def catch_up(self) -> bool:
        """Update a chunk of new or changed items in the retrieval catalog. Return False if none remain."""
        if self._new:
            self._refresh_items(self._new.popleft())
        elif self._changed:
            self._refresh_items(self._changed.popleft())
        else:
            return False
        return True

    def refresh_next_chunk(self) -> bool:
        """Recompute the next chunk of items in a cyclic pass over the catalog. Return False if none is due."""
        items = self.catalog.items
        if self._stale_count <= 0 or not self._sweep_chunks:
            return False
        self._sweep_chunks -= 1
        start = self._sweep_position
        end = min(start + _CHUNK, len(items.fids))
        self._sweep_position = end % len(items.fids)
        self._stale_count -= end - start

        places = start + np.flatnonzero(items.is_there[start:end])
        sample = places[::_DRIFT_STRIDE]
        before = items.factors(sample)

        self._refresh_items(items.fids[places])
        if self._has_towers and len(places):
            change = np.linalg.norm(items.factors(sample) - before)
            spread = np.linalg.norm(before - before.mean(0))
            self.is_drifting = bool(change > _MOST_DRIFT * spread)
        return True

    def rebuild_index_step(self) -> bool:
        """Do one step of rebuilding the IVF index in the background. Return False if no rebuild is due."""
        items = self.catalog.items
        index = self.groups
        is_large = self._exact_up_to is not None and len(self.catalog) > self._exact_up_to
        if not (is_large and self._factoriser.dim):
            self.groups = self._next_index = None
            return False

        if self._next_index is None:
            size = len(items.fids)
            if index is not None:
                has_doubled = size >= 2 * index.began_with
                has_moved_much = self._moves >= _MOVES * size
                if not (has_doubled or has_moved_much):
                    return False
            try:
                self._next_index = IvfIndex(items)
                self._moves = 0
            except MissingExtraError as error:
                logger.warning("using exact search over all %d items: %s", size, error)
                self._exact_up_to = None
        elif self._next_index.extend(items, _BUILD_CHUNKS * _CHUNK):  # True once it has all items
            self.groups = self._next_index
            self._next_index = None
        return True

    def _refresh_items(self, fids: U64) -> None:
        """Recompute the entries of distinct items, and remove those that can no longer be recommended."""
        places = self.catalog.indices_of(fids)
        self._is_queued[places[(places >= 0) & (places < len(self._is_queued))]] = False
        eligible = recommendable_mask(fids, self._weights)
        gone = fids[~eligible]
        if len(gone):
            self.catalog.remove(gone)
            if not self._has_warned and has_overlong_name(gone, partial(read_rows, self._weights)):
                self._has_warned = True
                logger.warning(
                    "items with IDs longer than %d bytes are never recommended; use shorter IDs",
                    MOST_NAME_BYTES,
                )
        if not eligible.any():
            return

        places = self.catalog.put(fids[eligible], self._factoriser.item_factors(fids[eligible]))
        self._moves += len(places)
        for index in (self.groups, self._next_index):
            if index is not None:
                index.update(self.catalog.items, places)
        if self.groups is not None:
            self.groups.extend(self.catalog.items, _EXTEND_CHUNKS * _CHUNK)


def _split_into_chunks(fids: U64) -> list[U64]:
    return [fids[start : start + _CHUNK] for start in range(0, len(fids), _CHUNK)]
