"""Turn a feed's lists, numbers and vectors into a few IDs each, by which clicks can be counted."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.recommend.model.attribute_source import (
    distinct_values_per_row,
)
from trilith.recommend.model.tables import hash_id_pairs
from trilith.recommend.model.vector_source import vector_buckets

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.batch import Batch
    from trilith.recommend.model.tables import ItemAttribute, RecommenderState

# The most values of a list in the context. Each is counted with every shown item and attribute value.
MOST_VALUES = 16
# A number's scale is unknown, so it falls into three nested ranges: 2, 16 and 128 for each doubling.
# A float32 has 23 mantissa bits, so dropping these leaves 1, 4 and 7 of them.
_DROPPED_BITS = np.array([22, 19, 16], np.uint32)


def counted_values(batch: Batch, feature: ItemAttribute) -> FidColumn:
    """Return each example's distinct values of a feature, or the buckets of its number or vector."""
    # `span` is the range of a feature's dense inputs, which IDs lack. With a span, `has_many` marks a vector.
    if feature.span is None:
        return distinct_values_per_row(batch.columns[feature.name])
    numbers = batch.dense[:, slice(*feature.span)]
    if feature.has_many:
        return vector_buckets(numbers)

    # The high bits hold the resolution, so that ranges of different widths get different IDs. Shape: [n, 3].
    ranges = (numbers.view(np.uint32) >> _DROPPED_BITS) | (_DROPPED_BITS << 16)
    return FidColumn(ranges.astype(np.uint64).ravel(), ranges.shape[1] * np.arange(batch.size + 1))


def context_fids(state: RecommenderState, batch: Batch) -> U64:
    """Return each example's IDs of `contexts`, followed by the padded `context_lists`, as uint64[n, any]."""
    columns = [batch.columns[name].fids for name in state.contexts]
    for feature in state.context_lists:
        columns.extend(_padded_context(batch, feature).T)
    return np.array(columns, np.uint64).reshape(len(columns), batch.size).T


def _padded_context(batch: Batch, feature: ItemAttribute) -> U64:
    """Return hashes of counted_values(), as uint64[n, MOST_VALUES], padded with 0."""
    values = counted_values(batch, feature).take(np.arange(batch.size), MOST_VALUES)
    padded = np.zeros((batch.size, MOST_VALUES), np.uint64)
    is_used = np.arange(MOST_VALUES) < values.lengths[:, None]
    padded[is_used] = hash_id_pairs(values.fids, np.array([feature.salt]))
    return padded
