"""The candidate source for the vector and text attributes of items.

Workers have no catalog to search, so a vector is hashed to a few buckets, which have lists as attribute values do.
The ranker thus trains on new items that were found by their vectors. A server adds the results of a full search.

In shapes, r counts the requests and h the items of a history, which is padded with the item -1 of weight 0. SPANS
names three weightings of a history: its last item, its recent items (RECENT) and all its items (ALL).
"""

from __future__ import annotations

from functools import cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.vector import StoredVectors
from trilith.recommend.model.candidates import RankerInput, distinct_ids
from trilith.recommend.model.kernels.attributes import ALL, RECENT
from trilith.recommend.model.tables import hash_id_pairs
from trilith.recommend.model.value_lists import (
    LIKED_VALUES,
    SPANS,
    ItemValues,
    ValueSource,
    history_weights,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.features.enricher import Pull
    from trilith.ps.messages import StateUpdate
    from trilith.recommend.model.candidates import (
        CandidatePool,
        Candidates,
        Events,
        SourceSupport,
    )
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import ItemAttribute, RecommenderState

# The number of a user's items with which candidates are compared.
_LATEST_ITEMS = 20
# Each hash takes the nearest of this many random directions and their opposites (cross-polytope hashing).
_HASHES = 3
_DIRECTIONS = 32
_BUCKETS = 2 * _DIRECTIONS * _HASHES


class _HistoryVectors(NamedTuple):
    """The result of NearVectors.propose()."""

    # For each attribute, the unit vectors of the distinct items in the histories.
    vectors: list[F32]
    places: I64  # [r, h]: indices of those items
    pull: Pull  # write_features() reads the candidates' vectors with it


class NearVectors(ValueSource):
    """The items whose vectors are near those of the user's items. The inputs are 1 minus a cosine similarity."""

    name = "vectors"

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        self.attributes = [
            attribute for attribute in state.attributes if attribute.span is not None
        ]
        self._directions = [_random_directions(attribute.size) for attribute in self.attributes]
        self.inputs = tuple(
            RankerInput(
                f"distance from {span}\t{attribute.name}",
                floor=0.05,
                middle=-0.5,
                scale=1,
                is_optional=True,
            )
            for attribute in self.attributes
            for span in (*SPANS, "the nearest item")
        )

    def vectors(self, items: I64, pull: Pull) -> list[F32]:
        """Return the items' unit vectors for each attribute. A missing vector is zero."""
        return [
            read_item_vectors(self.state, attribute, items, pull) for attribute in self.attributes
        ]

    def query_vector(self, requests: Requests, pull: Pull) -> F32:
        """Return the direction of the first request's recent items, with the attributes side by side."""
        weights = history_weights(requests, _LATEST_ITEMS)[RECENT, 0]
        vectors = self.vectors(np.maximum(requests.items[0, :_LATEST_ITEMS], 0), pull)
        query: F32 = weights @ np.hstack(vectors)
        return query

    def state_updates(self, events: Events, pull: Pull) -> Mapping[str, StateUpdate]:
        values = []
        for attribute, directions in zip(self.attributes, self._directions, strict=True):
            # `span` is the range of dense inputs that holds the vector. It is unrelated to SPANS, and never None here.
            vectors = events.batch.dense[events.last_example_indices, slice(*attribute.span or ())]
            items = np.flatnonzero(vectors.any(axis=1))
            buckets = _hash_to_buckets(vectors[items], directions)
            values.append(ItemValues(attribute, items.repeat(_HASHES), buckets.ravel()))
        return self._item_list_updates(events, values, pull)

    def propose(
        self, requests: Requests, k: int, pool: CandidatePool, pull: Pull
    ) -> _HistoryVectors:
        # Adding 1 turns the padding into the item 0, which gets a vector of zeros.
        items_plus_1, places = distinct_ids(requests.items[:, :_LATEST_ITEMS] + 1)
        recent = history_weights(requests, _LATEST_ITEMS)[RECENT]
        stored = self.vectors(np.maximum(items_plus_1 - 1, 0), pull)

        # For each request and attribute, these get the weights of the heaviest buckets, and the IDs of their two
        # lists (newest and most popular items). The ID -1 stands for no list.
        liked = np.empty((len(places), len(stored), LIKED_VALUES), np.float32)
        lists = np.empty((*liked.shape, 2), np.int64)
        for index, (vectors, directions) in enumerate(zip(stored, self._directions, strict=True)):
            vectors[items_plus_1 == 0] = 0
            has_vector = np.asarray(vectors.any(axis=1))[places]
            buckets = _hash_to_buckets(vectors, directions)[places]
            heaviest, weights = _heaviest_buckets(buckets, recent * has_vector)
            liked[:, index] = weights
            lists[:, index] = self._item_list_ids(self.attributes[index], heaviest)
        lists[liked == 0] = -1

        self._add_top_candidates(lists, liked, k, pool, pull)
        return _HistoryVectors(stored, places, pull)

    def write_features(
        self,
        requests: Requests,
        listed: Candidates,
        proposed: _HistoryVectors,
        out: F32,
    ) -> SourceSupport:
        history_vectors, places, pull = proposed
        weights = history_weights(requests, _LATEST_ITEMS)
        size = len(listed.items)

        # For each attribute, `out` gets the weighted mean cosine over each span, and then the largest cosine.
        cosines = out.reshape(len(history_vectors), len(SPANS) + 1, size)
        # This gets each candidate's cosine with each item of its history, summed over the attributes.
        by_history_item = np.zeros((size, places.shape[1]), np.float32)
        for history, vectors, attribute_cosines in zip(
            history_vectors, self.vectors(listed.distinct, pull), cosines, strict=True
        ):
            for request, (begin, end) in enumerate(pairwise(listed.offsets)):
                candidates = slice(begin, end)
                # These are the cosines of the request's candidates with its history, [candidates, h].
                products = vectors[listed.places[candidates]] @ history[places[request]].T
                attribute_cosines[:-1, candidates] = weights[:, request] @ products.T
                attribute_cosines[-1, candidates] = products.max(axis=1, initial=0)
                by_history_item[candidates] += products

        # Unrelated texts still have positive cosines, which the power removes.
        means = np.maximum(cosines.mean(axis=0), 0) ** 4
        np.maximum(1 - out, 0, out=out)  # turns the cosines into distances
        causes = by_history_item.argmax(axis=1)
        nearest_item_likeness = means[-1]
        return self._candidate_support(
            listed, recent=nearest_item_likeness, likeness=means[ALL], causes=causes
        )


def _heaviest_buckets(buckets: I64, weights: F32) -> tuple[I64, F32]:
    """Return each request's buckets with the largest sums of weights, and those sums, both as [r, LIKED_VALUES].

    buckets, weights: Those of the items in the histories, as int64[r, h, _HASHES] and float32[r, h].
    """
    # Each request gets its own range of _BUCKETS cells, so that one bincount() sums all requests.
    first_cells = _BUCKETS * np.arange(len(buckets))
    cells = buckets + first_cells[:, None, None]
    sums = np.bincount(cells.ravel(), weights.repeat(_HASHES), _BUCKETS * len(buckets)).astype(
        np.float32
    )
    heaviest = (-sums).reshape(-1, _BUCKETS).argsort(kind="stable")[:, :LIKED_VALUES]
    return heaviest, sums[heaviest + first_cells[:, None]]


def read_item_vectors(
    state: RecommenderState, attribute: ItemAttribute, items: I64, pull: Pull
) -> F32:
    """Return the stored vectors of items, scaled to length 1. A missing vector is zero."""
    table = StoredVectors.table
    rows = pull({table: state.item_fids(items ^ attribute.salt)})[table]
    vectors = rows[:, 1 : 1 + attribute.size]  # the vector follows one word of header
    lengths = np.sqrt(np.einsum("ij,ij->i", vectors, vectors))
    unit_vectors: F32 = vectors / np.maximum(lengths, np.float32(1e-20))[:, None]
    return unit_vectors


def vector_buckets(vectors: F32) -> FidColumn:
    """Return the buckets of some vectors as lists. A missing vector has none."""
    buckets = _hash_to_buckets(vectors, _random_directions(vectors.shape[1]))
    column = FidColumn(buckets.astype(np.uint64).ravel(), _HASHES * np.arange(len(vectors) + 1))
    return column.filter_ids(np.repeat(np.nan_to_num(vectors).any(axis=1), _HASHES))


@cache
def _random_directions(size: int) -> F32:
    """Return random directions that are the same in every process and version, as float32[size, any].

    Each of the _HASHES * _DIRECTIONS columns is a unit vector, which is made from 48-bit hashes.
    """
    rows = np.arange(1, 1 + size, dtype=np.uint64)[:, None]
    uniform = hash_id_pairs(rows, np.arange(_HASHES * _DIRECTIONS)) / (1 << 48) - 0.5
    return np.asarray(uniform / np.linalg.norm(uniform, axis=0), np.float32)


def _hash_to_buckets(vectors: F32, directions: F32) -> I64:
    """Return each vector's bucket for each hash, as int64[n, _HASHES]. No two hashes share a bucket."""
    products = (vectors @ directions).reshape(len(vectors), _HASHES, _DIRECTIONS)
    nearest: I64 = np.concatenate([products, -products], axis=2).argmax(axis=2)
    return nearest + 2 * _DIRECTIONS * np.arange(_HASHES)
