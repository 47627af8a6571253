"""The candidate source for the categorical and multi-valued attributes of items.

Items and values are given as identities, which are the low 48 bits of their feature IDs. Each value has two stored
lists: its newest items and its most popular ones. A request takes candidates from the lists of the values that weigh
most in its user's history. SPANS names the three weightings of that history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attribute_lists import AttributeLists
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values, is_missing
from trilith.model.fids import MISSING_IDENTITY
from trilith.recommend.model.candidates import (
    AttributeValues,
    RankerInput,
    distinct_ids,
    hash_set_size,
)
from trilith.recommend.model.kernels import attributes as kernels
from trilith.recommend.model.value_lists import (
    LATEST_ITEMS,
    LIKED_VALUES,
    SPANS,
    ItemValues,
    ValueSource,
    history_weights,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64
    from trilith.model.features.enricher import Pull
    from trilith.ps.messages import StateUpdate
    from trilith.recommend.model.candidates import (
        CandidatePool,
        Candidates,
        Events,
        SourceSupport,
    )
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import RecommenderState

_NO_ROWS = np.empty((0, 1), np.float32)


class _Histories(NamedTuple):
    """The latest h items of r users. These are the first arguments of both kernels of SharedAttributes."""

    values: I64  # with `offsets`, the AttributeValues of the distinct items
    offsets: I64
    places: I64  # [r, h]: indices of the distinct items, or -1
    weights: F32  # [spans, r, h]
    scratch_keys: I64
    scratch_tastes: F64


class AttributeReader:
    """Reads the stored values of all categorical and multi-valued `attributes` at once. Thread-safe."""

    def __init__(self, state: RecommenderState) -> None:
        # An attribute with a `span` of dense inputs is a vector, which another source handles.
        self.attributes = [attribute for attribute in state.attributes if attribute.span is None]
        self.salts = np.array([attribute.salt for attribute in self.attributes], np.int64)
        self._has_many = np.array([attribute.has_many for attribute in self.attributes], np.bool_)

        # An item's identity XOR an attribute's mask is the key of that attribute's row.
        tables = {Attributes.table: ~self._has_many, AttributeLists.table: self._has_many}
        # Each table has its attributes' masks as uint64[attributes, 1], which broadcasts against the items.
        self._masks = {
            table: state.item_fids(self.salts[used, None])
            for table, used in tables.items()
            if used.any()
        }

    def read(self, items: I64, pull: Pull) -> AttributeValues:
        """Return the sorted attribute values of some items, given as identities."""
        offsets = np.zeros(len(self.attributes) * len(items) + 1, np.int64)
        if not self.attributes:
            return AttributeValues(offsets[:0], offsets)

        ids = items.view(np.uint64)
        rows = pull({table: (ids ^ masks).ravel() for table, masks in self._masks.items()})
        singles = rows.get(Attributes.table, _NO_ROWS).view(np.uint32)
        lists = rows.get(AttributeLists.table, _NO_ROWS).view(np.uint32)

        # This is an upper bound: a single row has at most one value, and each value of a list takes two words.
        values = np.empty(len(singles) + lists.size // 2, np.int64)
        kernels.decode_values(singles, lists, self._has_many, MISSING_IDENTITY, values, offsets)
        return AttributeValues(values[: offsets.item(-1)], offsets)


class SharedAttributes(ValueSource):
    """The items that share attribute values with the user's items.

    The overlap of two items is the cosine of their sets of values. The inputs average it over the history.
    """

    name = "attributes"

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        self._reader = AttributeReader(state)
        self._attributes = self._reader.attributes
        self.inputs = tuple(
            RankerInput(
                f"overlap with {span}\t{attribute.name}",
                floor=0.03,
                middle=-3,
                scale=2,
                is_optional=True,
            )
            for attribute in self._attributes
            for span in SPANS
        )

    def state_updates(self, events: Events, pull: Pull) -> Mapping[str, StateUpdate]:
        values = []
        for attribute in self._attributes:
            column = events.batch.columns[attribute.name].take(events.last_example_indices)
            column = distinct_values_per_row(column)
            # The column has one row for each distinct item, so these are indices into `events.distinct`.
            items = example_index_per_value(column)
            values.append(ItemValues(attribute, items, fids_to_values(column.fids)))
        return self._item_list_updates(events, values, pull)

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> _Histories:
        items, places = distinct_ids(requests.items[:, :LATEST_ITEMS])
        values, offsets = self._reader.read(items, pull)

        # The scratch hash table must hold the values of one user's items. With several users, that may be far fewer
        # than all values.
        most_values = len(values)
        if len(places) > 1:
            most_per_item = int(np.diff(offsets).max(initial=0))
            most_values = min(most_values, LATEST_ITEMS * most_per_item)
        size = hash_set_size(most_values)
        histories = _Histories(
            values,
            offsets,
            places,
            weights=history_weights(requests, LATEST_ITEMS),
            scratch_keys=np.empty(size, np.int64),
            scratch_tastes=np.empty(size * kernels.TASTES),
        )

        # The kernel writes the weights of each request's most liked values, and the identities of their two lists.
        liked = np.empty((len(places), len(self._attributes), LIKED_VALUES), np.float32)
        lists = np.empty(2 * liked.size, np.int64)
        kernels.write_liked_lists(*histories, self._reader.salts, liked, lists)
        self._add_top_candidates(lists, liked, k, pool, pull)
        return histories

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: _Histories, out: F32
    ) -> SourceSupport:
        del requests
        means = np.zeros((len(SPANS), out.shape[1]), np.float32)
        ages = np.empty(out.shape[1], np.int64)
        kernels.write_overlaps(
            *proposed, *listed.values, listed.places, listed.offsets, out, means, ages
        )
        return self._candidate_support(listed, means[kernels.RECENT], means[kernels.ALL], ages)


def distinct_values_per_row(column: FidColumn) -> FidColumn:
    """Return a column as lists without missing or repeated values."""
    if column.offsets is None:
        column = FidColumn(column.fids, np.arange(len(column.fids) + 1))
        return column.filter_ids(~is_missing(column.fids))

    # Sorting each row puts repeated values next to each other.
    owners = example_index_per_value(column)
    fids = column.fids[np.lexsort((column.fids, owners))]
    is_kept = ~is_missing(fids)
    is_kept[1:] &= (fids[1:] != fids[:-1]) | (owners[1:] != owners[:-1])
    return FidColumn(fids, column.offsets).filter_ids(is_kept)


def example_index_per_value(column: FidColumn) -> I64:
    """Return the example of each of a column's values."""
    lengths = column.lengths
    return np.repeat(np.arange(len(lengths)), lengths)
