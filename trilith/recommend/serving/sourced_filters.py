"""Filter the candidates of the model kind `recommender`, and find more in a catalog, by filter or by vector."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import Batch, FidColumn
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import MISSING_IDENTITY, is_anonymous
from trilith.recommend.model.kernels.attributes import write_padded
from trilith.recommend.model.kernels.merges import COUNTS, LATEST
from trilith.recommend.model.tables import HALF_LIVES_S, ITEMS, as_float64
from trilith.recommend.serving.factors import (
    NO_VALUE,
    ItemFactors,
    filterable_features,
    rounding_error_key,
)
from trilith.recommend.serving.filters import filter_mask
from trilith.recommend.serving.keeper import CatalogKeeper

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.recommend.model.attribute_source import AttributeReader
    from trilith.recommend.model.candidates import AttributeValues, Candidates
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.vector_source import NearVectors
    from trilith.recommend.serving.filters import AttributeFilter
    from trilith.serving.predict.predictor import Predictor

# The count that orders a scan, among HALF_LIVES_S: that of a day.
_DAY = 2
# Popularity is an item's bias in the catalog. This factor keeps its order, but hides it from a vector search.
_TINY = 2.0**-40
# The candidates of a vector search, in addition to the request's k.
_NEAREST = 30


class FilteredItems:
    """Tests items against filters, and keeps a catalog of all items' attributes, popularity and vectors."""

    def __init__(
        self,
        predictor: Predictor,
        reader: AttributeReader,
        vectors: NearVectors | None,
        exact_up_to: int | None,
    ) -> None:
        self._vectors = vectors
        self.dim = 0 if vectors is None else sum(attribute.size for attribute in vectors.attributes)
        self._predictor = predictor
        spec = predictor.spec
        [self.item] = (field for field in spec.layout.fields if field.name == spec.recommended)
        self._reader = reader
        self._names = filterable_features(spec).keys()
        self._numbers = [
            enricher for enricher in spec.enrichers if isinstance(enricher, Attributes)
        ]
        self.keeper = CatalogKeeper(predictor, exact_up_to, self)

    def item_factors(self, fids: U64) -> ItemFactors:
        """Return the items' catalog entries: a popularity as the bias, then their vectors, and their attributes.

        The popularity does not depend on the current time, so an entry changes only if its item has an event.
        """
        rows = as_float64(np.ascontiguousarray(self._predictor.pull({ITEMS: fids})[ITEMS]))
        # The count decays from the item's latest event on. So up to a term that all items share, the
        # logarithm of its value at any later time is log2(count) + latest / half-life.
        popularity = np.log2(rows[:, COUNTS + _DAY] + 1e-9) + rows[:, LATEST] / HALF_LIVES_S[_DAY]
        factors = [(popularity * _TINY).astype(np.float32)[:, None]]
        if self._vectors is not None:
            factors += self._vectors.vectors(fids_to_values(fids), self._predictor.pull)

        values = self._reader.read(fids_to_values(fids), self._predictor.pull)
        attributes = self.attributes(self._names, fids, values, np.arange(len(fids)))
        return ItemFactors(np.hstack(factors), attributes)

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

    def filter_mask(
        self, fids: U64, listed: Candidates, filters: Sequence[AttributeFilter]
    ) -> Bool:
        """Return a mask of the candidates that are no placeholders, and whose newest attributes pass the filters."""
        mask = ~is_anonymous(fids)
        if not (filters and len(fids)):
            return mask
        names = [condition.feature for condition in filters]
        attributes = self.attributes(names, fids, listed.values, listed.places)
        return filter_mask(filters, attributes, mask, fids)

    def scan(self, count: int, filters: Sequence[AttributeFilter]) -> I64:
        """Return the identities of up to `count` of the catalog's most popular items that pass the filters."""
        items = self.keeper.searchable_items()
        items = items._replace(tiles=np.ascontiguousarray(items.tiles[:, :1]))  # only the bias
        allowed = filter_mask(filters, items.attributes, items.is_there)
        return fids_to_values(items.fids[items.top_k(np.empty(0, np.float32), count, allowed)])

    def attributes(
        self, names: Collection[str], fids: U64, stored: AttributeValues, places: I64
    ) -> dict[str, F64]:
        """Return the named attributes of n items, as float64[n], or float64[n, any] padded with NO_VALUE for lists.

        A categorical attribute holds identities, and a numeric one also gets an array of its rounding errors.

        stored: The categorical attributes of at least these items. places: Each item's index in `stored`.
        """
        attributes = {}
        categorical = self._reader.attributes
        for index, attribute in enumerate(categorical):
            if attribute.name in names:
                # `stored` has the lists of all items for one attribute, then for the next.
                list_count = len(stored.offsets) - 1
                first_list = index * list_count // len(categorical)
                offsets = stored.offsets[first_list:]
                width = np.diff(offsets)[places].max(initial=1) if attribute.has_many else 1
                values = np.full((len(places), width), NO_VALUE)
                # write_padded() overwrites this, except in the rows of items without a value.
                values[:, 0] = MISSING_IDENTITY
                write_padded(stored.values, offsets, places, values)
                attributes[attribute.name] = values if attribute.has_many else values.ravel()

        for enricher in self._numbers:
            for feature in enricher.filtered:
                if feature.name in names:
                    no_numbers = np.empty((len(fids), 0), np.float32)
                    times_us = np.zeros(len(fids), np.int64)
                    batch = Batch(
                        len(fids), {self.item.name: FidColumn(fids)}, no_numbers, times_us
                    )
                    # Each result is complex: the float64 value, with its rounding error as the imaginary part.
                    numbers = enricher.stored_exact_values(feature, batch, self._predictor.pull)
                    attributes[feature.name] = numbers.real
                    attributes[rounding_error_key(feature.name)] = numbers.imag
        return attributes
