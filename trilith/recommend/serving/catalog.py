"""The item catalog, which stores the embeddings and attributes of all items in a layout for fast search.

One thread writes while others search without a lock. A search may see a half-written item, but it only
produces a shortlist, which is then rechecked against the replica.

Each item has an *index* into the catalog's arrays, and `places` is an array of such indexes. A *tile* holds TILE
consecutive items, so item i is column i % TILE of tile i // TILE.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table.spec import TableSpec
from trilith.recommend.serving.factors import NO_VALUE
from trilith.serving.kernels.search import TILE, top_k_dot_products
from trilith.serving.replica.row_store import RowChanges, TableStore

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.recommend.serving.factors import ItemFactors


class CatalogItems(NamedTuple):
    """The IDs, embeddings and attributes of the catalog's items. `is_there` is False at unused indexes.

    tiles: float32[tiles, 1 + dim, TILE], the bias and embedding of TILE items at a time.
    attributes: float64[items] for each attribute, or float64[items, longest list] if it has several values.
    """

    fids: U64
    is_there: Bool
    tiles: F32
    attributes: Mapping[str, F64]

    def factors(self, places: I64) -> F32:
        """Return the bias and embedding of the items at the indexes `places`, as float32[n, 1 + dim]."""
        return self.tiles[places // TILE, :, places % TILE]

    def top_k(self, user_vector: F32, k: int, allowed: Bool) -> I64:
        """Return the catalog indexes of the exact top k allowed items, best first."""
        # The kernel keeps the best k in these arrays. If fewer items are allowed, some places stay -1.
        scores = np.full(k, -np.inf, np.float32)
        places = np.full(k, -1)
        sums = np.empty(TILE, np.float32)
        top_k_dot_products(self.tiles.reshape(-1), user_vector, allowed, sums, scores, places)
        places = places[np.argsort(-scores, kind="stable")]
        return places[places >= 0]

    def first_tiles(self, tiles: int) -> CatalogItems:
        """Return a view of the first `tiles` * TILE catalog entries."""
        entries = slice(tiles * TILE)
        attributes = {name: values[entries] for name, values in self.attributes.items()}
        return CatalogItems(
            self.fids[entries], self.is_there[entries], self.tiles[:tiles], attributes
        )

    def with_capacity(self, tiles: int) -> CatalogItems:
        """Return a copy with capacity for `tiles` * TILE items. Spare capacity uses no memory until written."""
        shapes = {name: values.shape[1:] for name, values in self.attributes.items()}
        grown = _empty_items(tiles, self.tiles.shape[1], shapes)

        size = len(self.fids)
        grown.fids[:size] = self.fids
        grown.is_there[:size] = self.is_there
        grown.tiles[: len(self.tiles)] = self.tiles
        for name, values in self.attributes.items():
            grown.attributes[name][:size] = values
        return grown


def _empty_items(tiles: int, width: int, attributes: Mapping[str, tuple[int, ...]]) -> CatalogItems:
    n = tiles * TILE
    return CatalogItems(
        np.zeros(n, np.uint64),
        np.zeros(n, np.bool_),
        np.zeros((tiles, width, TILE), np.float32),
        {name: np.zeros((n, *shape)) for name, shape in attributes.items()},
    )


def _pad_to_width(values: F64, width: int) -> F64:
    """Return the values of an attribute as `width` columns, padded with NO_VALUE."""
    columns = values[:, None] if values.ndim == 1 else values
    return np.pad(columns, ((0, 0), (0, width - columns.shape[1])), constant_values=NO_VALUE)


class ItemCatalog:
    """The catalog of recommendable items. An item's index never changes, and any thread may read `items`."""

    def __init__(self, dim: int, attributes: Collection[str]) -> None:
        # `_storage` includes spare capacity, and `items` is a view of its tiles in use. Readers keep a consistent
        # view, because `items` is replaced as a whole when it grows.
        self.items = self._storage = _empty_items(0, 1 + dim, dict.fromkeys(attributes, ()))
        # A hash table from each feature ID to its index + 1, as a uint32 in the bits of a float32 row.
        self._positions = TableStore(TableSpec("places", 1, Sgd(), Initializer(), ()), seed=0)
        # The number of indexes ever allocated. `_free` lists those whose items were removed.
        self._used = 0
        # Rises after items have been added or removed.
        self.membership_version = 0
        self._free: list[int] = []

    def __len__(self) -> int:
        return len(self._positions)

    def indices_of(self, fids: U64) -> I64:
        """Return the catalog index of each given item, or -1 for an unknown item."""
        # The row of an item holds the bits of its index + 1, so a missing row, which reads as 0, gives -1.
        rows, _ = self._positions.read(fids)
        return rows.reshape(-1).view(np.uint32).astype(np.int64) - 1

    def put(self, fids: U64, described: ItemFactors) -> I64:
        """Insert or update distinct items, and return their catalog indexes."""
        places = self.indices_of(fids)
        is_new = places < 0
        if count := int(is_new.sum()):
            places[is_new] = self._allocate_indexes(count)
            bits = (places[is_new] + 1).astype(np.uint32)
            self._positions.upsert(
                fids[is_new], bits.view(np.float32)[:, None], np.zeros_like(bits)
            )

        attributes = {
            name: self._fit_attribute_width(name, values)
            for name, values in described.attributes.items()
        }
        items = self.items
        items.fids[places] = fids
        items.tiles[places // TILE, :, places % TILE] = described.factors
        for name, values in attributes.items():
            items.attributes[name][places] = values
        items.is_there[places] = True
        self.membership_version += count
        return places

    def remove(self, fids: U64) -> None:
        """Remove distinct items, ignoring those that are not in the catalog."""
        places = self.indices_of(fids)
        places = places[places >= 0]
        self.items.is_there[places] = False
        self._positions.remove(fids)
        self._free += places.tolist()
        self.membership_version += len(places)

    def warm_up_change_scan(self) -> None:
        """Compile the change-detection kernel by running it on a small table."""
        RowChanges(self._positions, 0).take_changed_fids()

    def _fit_attribute_width(self, name: str, values: F64) -> F64:
        """Return an attribute's values in the catalog's shape, which grows to the longest list so far."""
        if values.ndim == 1:
            return values
        stored = self._storage.attributes[name]
        if stored.ndim == 1 or stored.shape[1] < values.shape[1]:
            stored = _pad_to_width(stored, values.shape[1])
            self._storage = self._storage._replace(
                attributes={**self._storage.attributes, name: stored}
            )
            self.items = self._storage.first_tiles(len(self.items.tiles))
        return _pad_to_width(values, stored.shape[1])

    def _allocate_indexes(self, count: int) -> I64:
        """Allocate `count` catalog indexes, reusing freed ones first. `count` must be at least 1."""
        reused = self._free[-count:]
        del self._free[-count:]
        begin = self._used
        self._used = self._used + count - len(reused)

        tiles = (self._used + TILE - 1) // TILE
        if tiles > len(self._storage.tiles):
            self._storage = self.items.with_capacity(2 * tiles)
        self.items = self._storage.first_tiles(tiles)
        return np.append(np.array(reused, np.int64), np.arange(begin, self._used))
