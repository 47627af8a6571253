"""Approximate search in a large catalog, by an inverted file of Faiss: items are grouped by direction, and few groups are searched.

A graph (HNSW) answers sooner, but cannot move an item, and here thousands move every second. Measured by benchmarks.recommend.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.extras import import_extra

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.serving.recommend.catalog import Items

# The share of the groups that is searched: with 1 / 24, a fifth of the best is missed.
_PROBED = 1 / 7
_LEAST_PROBED = 16
# Items by which each group is found.
_SAMPLE = 40


class Groups:
    """Holds the first len() places of a catalog, free ones too. One thread writes, any search. began_with: so many places."""

    def __init__(self, items: Items) -> None:
        """Find groups that suit the items, and hold none yet. Raises MissingExtraError."""
        self._faiss = faiss = import_extra("faiss", "search", "approximate search")
        faiss.omp_set_num_threads(1)
        self.began_with, width = len(items.fids), items.tiles.shape[1]
        groups = max(1, min(math.isqrt(self.began_with) // 2, self.began_with // _SAMPLE))
        places = np.random.default_rng(0).choice(np.flatnonzero(items.is_there), groups * _SAMPLE)
        sample = np.nan_to_num(items.factors(places))
        # What all items share changes no order, and would put them all into one direction.
        self._middle = sample.mean(axis=0)
        self._index = faiss.index_factory(width, f"IVF{groups},Flat", faiss.METRIC_INNER_PRODUCT)
        self._index.train(sample - self._middle)
        self._index.make_direct_map()
        self._index.nprobe = max(round(groups * _PROBED), _LEAST_PROBED)
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return int(self._index.ntotal)

    def extend(self, items: Items, most: int) -> bool:
        """Take up to so many more places; whether it has all."""
        places = np.arange(len(self), min(len(self) + most, len(items.fids)))
        if len(places):
            factors = self._factors(items, places)
            with self._lock:
                self._index.add(factors)
        return len(self) == len(items.fids)

    def update(self, items: Items, places: I64) -> None:
        """Take over what has changed at some places, as far as it has them."""
        places = places[places < len(self)]
        if len(places):
            factors = self._factors(items, places)
            with self._lock:
                self._index.update_vectors(places, factors)

    def best(self, taste: F32, k: int) -> I64:
        """The places of up to k good items, best first."""
        self._faiss.omp_set_num_threads(1)  # of the calling thread
        with self._lock:
            places: I64 = self._index.search(np.append(np.float32(1), taste)[None], k)[1][0]
        return places[places >= 0]

    def _factors(self, items: Items, places: I64) -> F32:
        found: F32 = np.nan_to_num(items.factors(places)) - self._middle
        return found
