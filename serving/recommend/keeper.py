"""Keep the item catalog in sync with its replica: new items first, then changed ones, then all the rest.

The catalog is updated by polling the replica's embeddings. Polling also works after a rollback or resharding,
and in child processes that only map the shared memory.
"""

from __future__ import annotations

import logging
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.errors import MissingExtraError
from trilith.model.fids import is_anonymous, slot_prefix
from trilith.ps.state.names import (
    MOST_NAME_BYTES,
    has_overlong_name,
    have_whole_names,
    name_tables_in,
)
from trilith.serving.recommend.approximate import IvfIndex
from trilith.serving.recommend.catalog import ItemCatalog
from trilith.serving.recommend.factors import Factoriser, attribute_names
from trilith.serving.recommend.filters import passes
from trilith.serving.replica.row_store import RowChanges

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.recommend.factors import DescribesItems
    from trilith.serving.recommend.filters import AttributeFilter
    from trilith.serving.replica.row_store import RowReader
    from trilith.serving.replica.weights import WeightSource

logger = logging.getLogger(__name__)

# Items processed per step.
_CHUNK = 1_024
# The IVF index is retrained when the catalog has doubled, or after this many updates per item.
_MOVES = 8
# The oversampling factor of an approximate search with filters.
_SPARE = 8


def are_items(fids: U64, weights: WeightSource) -> Bool:
    """Return a mask of the feature IDs that can be recommended: real items whose original ID is stored."""
    return have_whole_names(fids, partial(read_rows, weights)) & ~is_anonymous(fids)


def read_rows(weights: WeightSource, table: str, fids: U64) -> F32:
    return weights.read({table: fids}).rows[table]


def warm_up_catalog(described: DescribesItems, spec: FeatureSpec) -> None:
    """Call each kernel of a catalog once, so that no request waits for compilation."""
    catalog = ItemCatalog(described.dim, attribute_names(spec))
    fids = np.array([slot_prefix(described.item.name, described.item.slot)], np.uint64)
    catalog.put(fids, described.of_items(fids))
    catalog.items.best(np.zeros(described.dim, np.float32), 1, catalog.items.is_there)
    catalog.warm_up_model_changes()


class CatalogKeeper:
    """Keeps the retrieval item catalog and its IVF index up to date. Allows one writer and many readers."""

    def __init__(
        self, predictor: Predictor, exact_up_to: int | None, items: DescribesItems | None = None
    ) -> None:
        """Create the keeper. By default, the model's factors describe the items."""
        self.replica, self._weights = predictor.replica, predictor.weights
        self._factoriser = items or Factoriser(predictor)
        self._state_tables = [enricher.table for enricher in predictor.spec.enrichers]
        self._exact_up_to = exact_up_to
        self.catalog = ItemCatalog(self._factoriser.dim, attribute_names(predictor.spec))
        self.groups: IvfIndex | None = None
        self._next_groups: IvfIndex | None = None
        self._moves = 0
        self._watched: dict[RowReader, RowChanges] = {}
        self._learned: object = None
        self._new: deque[U64] = deque()
        self._changed: deque[U64] = deque()
        # Whether the item at each position is queued as changed.
        self._waits = np.zeros(0, np.bool_)
        # The sweep's next position, and how many are not refreshed since the model last changed.
        self._hand = self._stale = 0
        self._has_warned = False

    def look(self) -> None:
        """Scan the replica for new and changed items, and queue them."""
        item, catalog = self._factoriser.item, self.catalog
        tables = (*name_tables_in(self.replica.stores), item.table)
        readers = [reader for name in tables for reader in self.replica.readers(name)]
        self._watched = {
            reader: self._watched.get(reader) or RowChanges(reader, item.slot) for reader in readers
        }
        fids = np.sort(np.concatenate([changes.since_last() for changes in self._watched.values()]))
        fids = np.delete(fids, np.flatnonzero(fids[1:] == fids[:-1]))
        places, size = catalog.places(fids), len(catalog.items.fids)
        if len(self._waits) < size:
            self._waits = np.append(self._waits, np.zeros(size, np.bool_))
        # Newest first, because everything counts as changed after a base snapshot.
        self._new.extendleft(_chunks(fids[places < 0]))
        changed = np.sort(places[places >= 0])
        changed = changed[~self._waits[changed]]
        self._waits[changed] = True
        self._changed.extendleft(_chunks(catalog.items.fids[changed]))
        # An item's attributes may come from another shard than its embedding, and so arrive later.
        readers += [reader for name in self._state_tables for reader in self.replica.readers(name)]
        learned = (
            self.replica.version().newest_event_ts_us,
            [(id(reader), reader.writes) for reader in readers],
        )
        if learned != self._learned:
            self._learned, self._stale = learned, size

    def load(self, fids: U64) -> None:
        """Make the catalog hold these items as they are now. For weights that no replica holds, in place of look()."""
        items = self.catalog.items
        for chunk in _chunks(np.union1d(fids, items.fids[items.is_there])):
            self._refresh(chunk)

    def search(self, user_vector: F32, k: int, filters: Sequence[AttributeFilter]) -> U64:
        """Return the feature IDs of the top k items that pass the filters, or all if there are fewer."""
        groups = self.groups
        if groups is not None:
            places = groups.best(user_vector, k * (_SPARE if filters else 2))
            items = self.catalog.items
            attributes = {name: values[places] for name, values in items.attributes.items()}
            places = places[passes(filters, attributes, items.is_there[places])]
            if len(places) >= k:
                return items.fids[places[:k]]
        items = self.catalog.items
        return items.fids[
            items.best(user_vector, k, passes(filters, items.attributes, items.is_there))
        ]

    def forget(self) -> None:
        """Make the next look() rescan all items."""
        self._watched = {}
        self._new.clear()

    @property
    def has_all(self) -> bool:
        """Whether the catalog has every item that look() has found."""
        return not self._new

    def catch_up(self) -> bool:
        """Update a chunk of new or changed items in the retrieval catalog. Return False if none remain."""
        if self._new:
            self._refresh(self._new.popleft())
        elif self._changed:
            self._refresh(self._changed.popleft())
        else:
            return False
        return True

    def sweep(self) -> bool:
        """Recompute the next chunk of items in a cyclic pass over the catalog. Return False if none is stale."""
        items = self.catalog.items
        if self._stale <= 0:
            return False
        own = slice(self._hand, min(self._hand + _CHUNK, len(items.fids)))
        self._hand, self._stale = own.stop % len(items.fids), self._stale - (own.stop - own.start)
        self._refresh(items.fids[own][items.is_there[own]])
        return True

    def regroup(self) -> bool:
        """Do one step of rebuilding the IVF index in the background. Return False if no rebuild is due."""
        items, groups = self.catalog.items, self.groups
        if (
            self._exact_up_to is None
            or len(self.catalog) <= self._exact_up_to
            or not self._factoriser.dim
        ):
            self.groups = self._next_groups = None
            return False
        if self._next_groups is None:
            size = len(items.fids)
            if groups is not None and size < 2 * groups.began_with and self._moves < _MOVES * size:
                return False
            try:
                self._next_groups, self._moves = IvfIndex(items), 0
            except MissingExtraError as error:
                logger.warning("using exact search over all %d items: %s", size, error)
                self._exact_up_to = None
        elif self._next_groups.extend(items, 16 * _CHUNK):
            self.groups, self._next_groups = self._next_groups, None
        return True

    def _refresh(self, fids: U64) -> None:
        places = self.catalog.places(fids)
        self._waits[places[(places >= 0) & (places < len(self._waits))]] = False
        there = are_items(fids, self._weights)
        if not self._has_warned and has_overlong_name(
            fids[~there], partial(read_rows, self._weights)
        ):
            self._has_warned = True
            logger.warning(
                "items with IDs longer than %d bytes are never recommended; use shorter IDs",
                MOST_NAME_BYTES,
            )
        self.catalog.remove(fids[~there])
        if not there.any():
            return
        places = self.catalog.put(fids[there], self._factoriser.of_items(fids[there]))
        self._moves += len(places)
        for groups in (self.groups, self._next_groups):
            if groups is not None:
                groups.update(self.catalog.items, places)
        if self.groups is not None:
            self.groups.extend(self.catalog.items, 2 * _CHUNK)


def _chunks(fids: U64) -> list[U64]:
    return [fids[at : at + _CHUNK] for at in range(0, len(fids), _CHUNK)]
