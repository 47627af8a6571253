"""Store the last known values of a multi-valued feature per ID, such as an item's tags."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.columns.arrow import null_mask
from trilith.model.features.attributes import AttributeEnricher, crosses_containing
from trilith.model.features.categorical import MultiValued
from trilith.model.features.enricher import Enriched, served_column_name
from trilith.model.features.entries import (
    as_lists,
    fids_to_values,
    is_missing,
    locate_latest_values,
)
from trilith.model.fids import slot_prefix
from trilith.ps.merge_rules import KeepLatest
from trilith.ps.state.event_order import ORDER_WORDS

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch
    from trilith.model.columns.arrow import Column
    from trilith.model.features.cross import Cross
    from trilith.model.features.enricher import Examples, Keys, Pull
    from trilith.model.features.rows import InputRows
    from trilith.model.features.spec import FeatureSpec

# A row holds its time, the number of values, two 24-bit halves for each value, and its sort key.
_COUNT = 1
_VALUES = 2
_HALF_BITS = 24


@dataclass(frozen=True)
class AttributeLists(AttributeEnricher):
    """Fills in multi-valued `attribute_of` features that have no values, and recomputes their crosses.

    A list that holds only the missing ID clears the stored values. Only catalog updates have such lists.
    """

    features: tuple[MultiValued, ...]
    crosses: tuple[Cross, ...]
    expires: bool = False

    table = "@lists"
    rule = KeepLatest()

    @classmethod
    def from_spec(cls, spec: FeatureSpec, *, expires: bool) -> Self:
        features = tuple(f for f in spec.features if isinstance(f, MultiValued) and f.attribute_of)
        return cls(features, crosses_containing(features, spec), expires)

    @property
    def width(self) -> int:
        return _VALUES + 2 * max(feature.max_values for feature in self.features) + ORDER_WORDS

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched:
        del pull
        size = examples.batch.size
        updates = np.zeros_like(rows)
        for feature, places in zip(self.features, keys.places, strict=True):
            column = examples.columns[feature.name]
            stored = read_stored_lists(rows, slot_prefix(feature.name, feature.slot))

            # In serving (no ticks), the stored lists are the result if no example has values and all have a row.
            # `places` has each example's index in `rows`, or -1 if its ID is missing or a placeholder.
            is_plain_read = examples.ticks is None and examples.batch.cleared is None
            if is_plain_read and not len(column.fids) and places.min(initial=0) >= 0:
                examples.columns[feature.name] = stored.take(places)
                continue

            # A cleared list counts as a value, and is stored as an empty list.
            has_values = column.lengths > 0
            column = column.filter_ids(~is_missing(column.fids))
            has_values |= examples.batch.cleared_mask(feature.name)

            # The rows `changed` get the lists of the examples `written`. This call also writes their times and sort
            # keys. An example's `source` is i + 1 for example i of this batch, 0 for its stored row, or -1 for no value.
            source, changed, written = locate_latest_values(
                examples, places, has_values, rows, updates
            )
            _write_lists(updates, changed, column.take(written, feature.max_values))

            # `chosen` indexes the `size` lists of the batch, followed by the stored lists.
            latest = np.where(source > 0, source - 1, size + places)
            keeps_own_list = has_values | (source < 0)
            chosen = np.where(keeps_own_list, np.arange(size), latest)
            examples.columns[feature.name] = FidColumn.concatenate([column, stored]).take(chosen)

        self._recompute_crosses(examples.columns)
        return Enriched(keys.fids, rows, updates)

    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        return {
            served_column_name(feature): as_lists(batch.columns[feature.name])
            for feature in self.features
        }

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        columns = dict(batch.columns)
        for feature in self.features:
            name = served_column_name(feature)
            if rows.has_typed_column(name):
                served = MultiValued(feature.name, name, feature.slot).extract(rows, {})
                is_logged = ~null_mask(rows.column(feature.name, name))
                columns[feature.name] = columns[feature.name].with_rows_replaced(is_logged, served)
        self._recompute_crosses(columns)
        return replace(batch, columns=columns)


def read_stored_lists(rows: F32, prefix: np.uint64) -> FidColumn:
    """Return the feature IDs that each row holds, given the prefix of their slot."""
    words = rows.view(np.uint32)
    counts = words[:, _COUNT].astype(np.int64)
    owners, low_at = _value_positions(counts)
    high_halves = words[owners, low_at + 1].astype(np.uint64)
    fids = high_halves << np.uint64(_HALF_BITS) | words[owners, low_at]
    return FidColumn(fids | prefix, np.append(0, np.cumsum(counts)))


def _write_lists(rows: F32, changed: I64, column: FidColumn) -> None:
    """Store the IDs of example i in the row changed[i]."""
    words = rows.view(np.uint32)
    values = fids_to_values(column.fids)
    owners, low_at = _value_positions(column.lengths)
    words[changed, _COUNT] = column.lengths
    high_halves, low_halves = np.divmod(values, 1 << _HALF_BITS)
    words[changed[owners], low_at] = low_halves
    words[changed[owners], low_at + 1] = high_halves


def _value_positions(counts: I64) -> tuple[I64, I64]:
    """Return the row of each value and the word of its low half, given the number of values in each row.

    The counts [2, 1] give the rows [0, 0, 1] and the words [2, 4, 2].
    """
    owners = np.repeat(np.arange(len(counts)), counts)
    index_in_row = np.arange(len(owners)) - (np.cumsum(counts) - counts)[owners]
    return owners, _VALUES + 2 * index_in_row
