"""The candidate source for the categorical and multi-valued attributes of items."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attribute_lists import AttributeLists, read_stored_lists
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values, is_missing
from trilith.model.recommender.candidates import RankerInput
from trilith.model.recommender.value_lists import (
    ALL,
    RECENT,
    SPANS,
    LikedValues,
    ValueSource,
    history_weights,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.candidates import (
        CandidatePool,
        Candidates,
        Events,
        SourceSupport,
    )
    from trilith.model.recommender.requests import Requests
    from trilith.model.recommender.tables import ItemAttribute, RecommenderState
    from trilith.ps.messages import StateUpdate

_LATEST_ITEMS = 50


class _HistoryValues(NamedTuple):
    """The values of one attribute in the histories of some requests.

    values: The distinct values, sorted. cells: For each pair, its request * len(values) + its value's index, sorted.
    weights: Each pair's weight in each of SPANS, float32[3, pairs]. latest: Its first place in the history.
    """

    values: I64
    cells: I64
    weights: F32
    latest: I64


class SharedAttributes(ValueSource):
    """The items that share attribute values with the user's items.

    The overlap of two items is the cosine of their sets of values. The inputs average it over the history.
    """

    name = "attributes"

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        self._attributes = [attribute for attribute in state.attributes if attribute.span is None]
        self.inputs = tuple(
            RankerInput(f"overlap with {span}\t{attribute.name}", 0.03, -3, 2, is_optional=True)
            for attribute in self._attributes
            for span in SPANS
        )

    def state_updates(self, events: Events, pull: Pull) -> Mapping[str, StateUpdate]:
        values = []
        for attribute in self._attributes:
            own = distinct_values_per_row(
                events.batch.columns[attribute.name].take(events.last_example_indices)
            )
            values.append((attribute, example_index_per_value(own), fids_to_values(own.fids)))
        return self._item_list_updates(events, values, pull)

    def propose(
        self, requests: Requests, k: int, pool: CandidatePool, pull: Pull
    ) -> tuple[list[_HistoryValues], Pull]:
        weights = history_weights(requests, _LATEST_ITEMS)
        owners, ages = np.nonzero(requests.items[:, :_LATEST_ITEMS] >= 0)
        items, places = np.unique(requests.items[owners, ages], return_inverse=True)
        tastes, liked = [], []
        for attribute, stored in zip(
            self._attributes, self._read_attributes(items, pull), strict=True
        ):
            values, numbers = np.unique(fids_to_values(stored.fids), return_inverse=True)
            own = FidColumn(numbers.view(np.uint64), stored.offsets).take(places)
            at = example_index_per_value(own)
            pairs = owners[at] * len(values) + own.fids.view(np.int64)
            cells, first, groups = np.unique(pairs, return_index=True, return_inverse=True)
            added = weights[:, owners[at], ages[at]] / np.sqrt(own.lengths[at])
            sums = np.array([np.bincount(groups, row, len(cells)) for row in added], np.float32)
            tastes.append(_HistoryValues(values, cells, sums, ages[at[first]]))
            liked.append(
                LikedValues(attribute, owners[at[first]], values[cells % len(values)], sums[RECENT])
            )
        self._add_top_candidates(liked, k, pool, pull)
        return tastes, pull

    def write_features(
        self,
        requests: Requests,
        listed: Candidates,
        proposed: tuple[list[_HistoryValues], Pull],
        out: F32,
    ) -> SourceSupport:
        tastes, pull = proposed
        size = len(listed.items)
        overlaps = out.reshape(len(tastes), len(SPANS), size)
        overlaps[:] = 0
        latest = np.full(size, min(requests.items.shape[1], _LATEST_ITEMS) - 1)
        for own, stored, overlap in zip(
            tastes, self._read_attributes(listed.distinct, pull), overlaps, strict=True
        ):
            if not len(own.cells):
                continue
            numbers = _find_sorted(own.values, fids_to_values(stored.fids))
            known = FidColumn(numbers.view(np.uint64), stored.offsets).filter_ids(numbers >= 0)
            values = known.take(listed.places)
            at = example_index_per_value(values)
            pairs = listed.requests[at] * len(own.values) + values.fids.view(np.int64)
            groups = _find_sorted(own.cells, pairs)
            at, groups = at[groups >= 0], groups[groups >= 0]
            lengths = np.sqrt(np.maximum(stored.lengths, 1))[listed.places]
            for row, weights in zip(overlap, own.weights, strict=True):
                row[:] = np.bincount(at, weights[groups], size) / lengths
            np.minimum.at(latest, at, own.latest[groups])
        means = overlaps.mean(axis=0)
        causes = requests.items[listed.requests, latest]
        return self._candidate_support(listed, means[RECENT], means[ALL], causes)

    def _read_attributes(self, items: I64, pull: Pull) -> list[FidColumn]:
        """Return the distinct stored values of some items, for each attribute."""
        return [
            read_attribute_values(self.state, attribute, items, pull)
            for attribute in self._attributes
        ]


def read_attribute_values(
    state: RecommenderState, attribute: ItemAttribute, items: I64, pull: Pull
) -> FidColumn:
    """Return the distinct stored values of one attribute of some items."""
    table = AttributeLists.table if attribute.has_many else Attributes.table
    rows = pull({table: state.item_fids(items ^ attribute.salt)})[table]
    if attribute.has_many:
        return distinct_values_per_row(read_stored_lists(rows, np.uint64(0)))
    ticks, low, high = rows.view(np.uint32)[:, :3].astype(np.uint64).T
    values = high << np.uint64(24) | low
    return FidColumn(values, np.arange(len(rows) + 1)).filter_ids((ticks > 0) & ~is_missing(values))


def distinct_values_per_row(column: FidColumn) -> FidColumn:
    """Return a column as lists without missing or repeated values."""
    if column.offsets is None:
        column = FidColumn(column.fids, np.arange(len(column.fids) + 1))
        return column.filter_ids(~is_missing(column.fids))
    owners = example_index_per_value(column)
    fids = column.fids[np.lexsort((column.fids, owners))]
    is_kept = ~is_missing(fids)
    is_kept[1:] &= (fids[1:] != fids[:-1]) | (owners[1:] != owners[:-1])
    return FidColumn(fids, column.offsets).filter_ids(is_kept)


def example_index_per_value(column: FidColumn) -> I64:
    """Return the example of each of a column's values."""
    lengths = column.lengths
    return np.repeat(np.arange(len(lengths)), lengths)


def _find_sorted(ascending: I64, wanted: I64) -> I64:
    """Return the index of each wanted number in a sorted array that is not empty, or -1."""
    at = np.minimum(np.searchsorted(ascending, wanted), len(ascending) - 1)
    return np.where(ascending[at] == wanted, at, -1)
