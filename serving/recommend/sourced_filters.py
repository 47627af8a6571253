"""Filter the candidates of the model kind `recommender`, and find more in a catalog, by filter or by vector."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.recommender.kernels.merges import COUNTS, LATEST
from trilith.model.recommender.tables import HALF_LIVES_S, ITEMS, as_float64
from trilith.serving.recommend.factors import ItemFactors, build_item_batch, extract_item_attributes
from trilith.serving.recommend.filters import filter_mask
from trilith.serving.recommend.keeper import CatalogKeeper

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.model.recommender.requests import Requests
    from trilith.model.recommender.vector_source import NearVectors
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.recommend.filters import AttributeFilter

# The count that orders a scan, among HALF_LIVES_S: that of a day.
_DAY = 2
# Popularity is an item's bias in the catalog. This factor keeps its order, but hides it from a vector search.
_TINY = 2.0**-40
# The candidates of a vector search, in addition to the request's k.
_NEAREST = 30


class FilteredItems:
    """Tests items against filters, and keeps a catalog of all items' attributes, popularity and vectors."""

    def __init__(
        self, predictor: Predictor, vectors: NearVectors | None, exact_up_to: int | None
    ) -> None:
        self._vectors = vectors
        self.dim = 0 if vectors is None else sum(attribute.size for attribute in vectors.attributes)
        self._predictor, spec = predictor, predictor.spec
        [self.item] = (field for field in spec.layout.fields if field.name == spec.recommended)
        self._unknown = np.full(spec.dense_width, np.nan, np.float32)
        self.keeper = CatalogKeeper(predictor, exact_up_to, self)

    def item_factors(self, fids: U64) -> ItemFactors:
        """Return the items' attributes, and a popularity that keeps its order while an item has no events."""
        rows = as_float64(np.ascontiguousarray(self._predictor.pull({ITEMS: fids})[ITEMS]))
        scores = np.log2(rows[:, COUNTS + _DAY] + 1e-9) + rows[:, LATEST] / HALF_LIVES_S[_DAY]
        factors = [(scores * _TINY).astype(np.float32)[:, None]]
        if self._vectors is not None:
            factors += self._vectors.vectors(fids_to_values(fids), self._predictor.pull)
        return ItemFactors(np.hstack(factors), self.attributes(fids))

    def nearest_item_ids(
        self, requests: Requests, k: int, filters: Sequence[AttributeFilter]
    ) -> I64:
        """Return the identities of the items that pass the filters and are nearest to a request's history."""
        pull = self._predictor.pull
        query = None if self._vectors is None else self._vectors.query_vector(requests, pull)
        if query is None or not query.any():
            return np.empty(0, np.int64)
        # The history's own items are likely to be among the nearest.
        count = _NEAREST + k + requests.items.shape[1]
        return fids_to_values(self.keeper.search(query, count, filters))

    def filter_mask(self, fids: U64, filters: Sequence[AttributeFilter]) -> Bool:
        """Return a mask of the items whose newest attributes pass the filters."""
        every = np.ones(len(fids), np.bool_)
        return (
            filter_mask(filters, self.attributes(fids), every) if filters and len(fids) else every
        )

    def scan(self, count: int, filters: Sequence[AttributeFilter]) -> I64:
        """Return the identities of up to `count` of the catalog's most popular items that pass the filters."""
        items = self.keeper.searchable_items()
        items = items._replace(tiles=np.ascontiguousarray(items.tiles[:, :1]))
        allowed = filter_mask(filters, items.attributes, items.is_there)
        return fids_to_values(items.fids[items.top_k(np.empty(0, np.float32), count, allowed)])

    def attributes(self, fids: U64) -> Mapping[str, F64]:
        """Return the newest attributes of some items."""
        return extract_item_attributes(
            self._predictor, build_item_batch(self._predictor, fids, self._unknown)
        )
