"""Approximate nearest-neighbor search over a large item catalog, with a Faiss inverted-file (IVF) index.

HNSW is faster but cannot update an item, and thousands change every second. Benchmark: benchmarks.recommend.

Entries are added in catalog order, including unused positions, so a Faiss ID is a catalog position, and the index
covers the first len(index) positions. An entry is the item's bias followed by its embedding.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.extras import import_extra

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.recommend.serving.catalog import CatalogItems

# The fraction of clusters searched. With 1 / 24, a fifth of the top items are missed.
_PROBED = 1 / 7
_LEAST_PROBED = 16
# Training samples per cluster.
_SAMPLE = 40


class IvfIndex:
    """An inverted-file (IVF) index for approximate top-k search of the catalog. One writer, many readers."""

    def __init__(self, items: CatalogItems) -> None:
        """Fit the index's clusters to the item embeddings, but add no items. Raises MissingExtraError."""
        self._faiss = faiss = import_extra("faiss", "search", "approximate search")
        faiss.omp_set_num_threads(1)

        self.began_with = len(items.fids)
        width = items.tiles.shape[1]
        clusters = max(1, min(math.isqrt(self.began_with) // 2, self.began_with // _SAMPLE))
        places = np.random.default_rng(0).choice(np.flatnonzero(items.is_there), clusters * _SAMPLE)
        sample = np.nan_to_num(items.factors(places))
        # Center the items. Their common part does not affect order but would put them all in one cluster.
        self._center = sample.mean(axis=0)

        self._index = faiss.index_factory(width, f"IVF{clusters},Flat", faiss.METRIC_INNER_PRODUCT)
        self._index.train(sample - self._center)
        self._index.make_direct_map()
        self._index.nprobe = max(round(clusters * _PROBED), _LEAST_PROBED)
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return int(self._index.ntotal)

    def extend(self, items: CatalogItems, most: int) -> bool:
        """Add up to `most` more catalog items to the index, and return whether all items are now indexed."""
        places = np.arange(len(self), min(len(self) + most, len(items.fids)))
        if len(places):
            factors = self._centered_factors(items, places)
            with self._lock:
                self._index.add(factors)
        return len(self) == len(items.fids)

    def update(self, items: CatalogItems, places: I64) -> None:
        """Update the indexed embeddings of the items at the catalog positions `places`."""
        places = places[places < len(self)]
        if len(places):
            factors = self._centered_factors(items, places)
            with self._lock:
                self._index.update_vectors(places, factors)

    def top_k(self, user_vector: F32, k: int) -> I64:
        """Return the positions of approximately the top k items, best first."""
        self._faiss.omp_set_num_threads(1)  # applies to the calling thread
        with self._lock:
            # The leading 1 multiplies the bias. Faiss returns (scores, IDs), with a row per query that is padded with
            # -1.
            places: I64 = self._index.search(np.append(np.float32(1), user_vector)[None], k)[1][0]
        return places[places >= 0]

    def _centered_factors(self, items: CatalogItems, places: I64) -> F32:
        centered: F32 = np.nan_to_num(items.factors(places)) - self._center
        return centered
