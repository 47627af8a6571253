"""Store the last known value of a feature per ID, such as an item's price, and fill it in when missing.

The ID that an attribute describes is its owner. A row's key is the owner's feature ID XOR a salt for the attribute. The
row consists of 32-bit words: the time in ticks (0 if the row is empty), the low and high 24 bits of the value, and the
sort key that orders events. keys.places[k, i] is the row of attribute k for example i, or -1 if it has none.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from trilith.model.batch import FidColumn
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.cross import Cross
from trilith.model.features.enricher import Enriched, Enricher, Examples, served_column_name
from trilith.model.features.entries import (
    ENTRY_WIDTH,
    SequenceEntries,
    fids_to_values,
    is_missing,
    latest_list_values,
)
from trilith.model.features.exact_numbers import Exact, pack_exact_numbers, unpack_exact_numbers
from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.fids import IDENTITY_MASK, slot_prefix
from trilith.ps.merge_rules import AppendLatest
from trilith.ps.state.event_order import ENTRY, times_of_sort_keys

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Self

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.columns.arrow import Column
    from trilith.model.features.enricher import Keys, Pull
    from trilith.model.features.feature import Feature
    from trilith.model.features.numeric import Numeric
    from trilith.model.features.rows import InputRows
    from trilith.model.features.spec import FeatureSpec

# These settings do not affect the stored value.
_UNHASHED_SETTINGS = ("name", "slot", "table", "missing", "attribute_of", "pooling")
# Arbitrary 48-bit patterns that give the two parts of an exact value their own rows.
_EXACT_PART_SALTS = (0xA5C3_17E9_4B6D, 0x6F1B_D283_9C57)
# This is above every 48-bit value.
_NOT_STORED = np.uint64(IDENTITY_MASK + 1)


class AttributeEnricher(Enricher):
    """The base class of enrichers for `attribute_of` features. `crosses` are recomputed from their values."""

    crosses: tuple[Cross, ...]

    @property
    def key_features(self) -> list[str]:
        return [feature.attribute_of or "" for feature in self.features]

    @property
    def id_columns(self) -> tuple[str, ...]:
        return (*super().id_columns, *(cross.name for cross in self.crosses))

    @cached_property
    def salted_keys(self) -> Sequence[tuple[str, np.uint64]]:
        return [*map(attribute_owner_and_salt, self.features)]

    def keys(self, examples: Examples) -> Keys:
        return examples.keys(self.salted_keys)

    def _recompute_crosses(self, columns: dict[str, FidColumn]) -> None:
        for cross in self.crosses:
            columns[cross.name] = cross.cross_fids(columns)


@dataclass(frozen=True)
class Attributes(AttributeEnricher):
    """Fills in missing values of `attribute_of` features from stored values, and recomputes their crosses.

    Each stored row holds a feature ID or the 32 bits of a numeric input.

    numbers: The names of all dense inputs.
    filtered: The numeric features used in filters. Their exact values are stored in two extra rows.
    """

    features: tuple[Feature, ...]
    crosses: tuple[Cross, ...]
    numbers: tuple[str, ...]
    expires: bool = False
    filtered: tuple[Numeric, ...] = ()

    table = "@attributes"
    rule = AppendLatest()
    width = ENTRY_WIDTH

    @classmethod
    def from_spec(cls, spec: FeatureSpec, *, expires: bool) -> Self:
        attributes = (feature for feature in spec.features if feature.attribute_of)
        scalars = tuple(
            feature for feature in attributes if not (feature.is_vector or feature.has_many)
        )
        return cls(
            scalars,
            crosses_containing(scalars, spec),
            spec.layout.numbers,
            expires,
            spec.filterable_numerics,
        )

    def keys(self, examples: Examples) -> Keys:
        filtered = () if examples.batch.exact is None else self.filtered
        # A number's first key is that of its model input, which `salted_keys` already has.
        exact = [key for feature in filtered for key in _exact_value_keys(feature)[1:]]
        return examples.keys([*self.salted_keys, *exact])

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched:
        del pull
        columns = examples.columns
        dense = examples.writable_dense()
        updates = np.zeros_like(rows)
        if examples.batch.exact is not None:
            self._store_exact_values(examples, examples.batch.exact, keys, rows, updates)

        stored = _stored_bits(rows, keys.places[: len(self.features)])
        for feature, places, latest in zip(self.features, keys.places, stored, strict=False):
            # Get the examples' own values as `bits`. `numbers` is a view, so writing to it changes `dense`.
            if isinstance(feature, FidFeature):
                values = columns[feature.name].fids
                is_absent = is_missing(values)
                bits = values & np.uint64(IDENTITY_MASK)
            else:
                numbers = dense[:, self.numbers.index(feature.name)]
                is_absent = np.isnan(numbers)
                bits = numbers.copy().view(np.uint32).astype(np.uint64)
            if examples.batch.cleared is not None:  # the missing value is then stored
                is_absent &= ~examples.batch.cleared_mask(feature.name)

            # In training, add the given values to `updates`. A value from an earlier slate of the batch can then
            # replace the stored one in `latest`. The call changes its rows, so each feature passes a copy.
            if examples.ticks is not None:
                entries = SequenceEntries(examples.mask_to_store(~is_absent), bits.view(np.int64))
                in_batch = latest_list_values(
                    examples, places, entries, rows.copy(), updates, most=1
                )
                latest[in_batch.lengths > 0] = in_batch.fids

            # Fill in the absent values. A number that is still missing gets its default.
            filled = is_absent & (latest != _NOT_STORED)
            if isinstance(feature, FidFeature):
                prefix = slot_prefix(feature.name, feature.slot)
                columns[feature.name] = FidColumn(np.where(filled, latest | prefix, values))
            elif isinstance(feature, DenseFeature):
                numbers[filled] = latest[filled].astype(np.uint32).view(np.float32)
                numbers[np.isnan(numbers)] = feature.default_input

        self._recompute_crosses(columns)
        return Enriched(keys.fids, rows, updates)

    def _store_exact_values(
        self, examples: Examples, exact: Exact, keys: Keys, rows: F32, updates: F32
    ) -> None:
        """Add the two parts of each filtered number to `updates`. Their keys follow those of the features."""
        dense = examples.writable_dense()
        part_places = iter(keys.places[len(self.features) :])
        for feature, values in zip(self.filtered, exact.T, strict=False):
            is_stored = examples.mask_to_store(~np.isnan(values))
            for bits in pack_exact_numbers(values, dense[:, self.numbers.index(feature.name)]):
                entries = SequenceEntries(is_stored, bits.view(np.int64))
                # This call is made only for its effect on `updates`.
                latest_list_values(
                    examples, next(part_places), entries, rows.copy(), updates, most=1
                )

    def stored_exact_values(self, feature: Numeric, batch: Batch, pull: Pull) -> Exact:
        """Return each example's stored exact value of a numeric feature, or NaN if none is stored.

        If an older checkpoint has only the transformed model input, the value is estimated from that input.
        """
        fids, places = Examples(batch).keys(_exact_value_keys(feature))
        bits = _stored_bits(pull({self.table: fids})[self.table], places)
        # `bits` is [3, n]: the model input, and the two parts of the exact value.
        present = bits != _NOT_STORED
        bits *= present  # an absent part becomes 0, which unpacks to NaN
        inputs = np.where(
            present[0], bits[0].astype(np.uint32).view(np.float32), np.float32(np.nan)
        )

        exact = unpack_exact_numbers(bits[1], bits[2], inputs)
        exact[np.isnan(inputs)] = np.nan
        inexact = np.isnan(exact) & ~np.isnan(inputs)
        if inexact.any():
            exact[inexact] = feature.estimate_raw_values(inputs[inexact])
        return exact

    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        """Return the attribute values for the impression log, as integer bit patterns to avoid rounding."""
        columns = {}
        for feature in self.features:
            if isinstance(feature, FidFeature):
                bits = fids_to_values(batch.columns[feature.name].fids)
            else:
                numbers = batch.dense[:, self.numbers.index(feature.name)]
                bits = numbers.view(np.uint32).astype(np.int64)
            columns[served_column_name(feature)] = pa.array(bits)
        return columns

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        columns = dict(batch.columns)
        dense = batch.dense.copy()
        for feature in self.features:
            column = rows.optional_column(feature.name, served_column_name(feature))
            served = np.empty(0) if column is None else parse_numbers(column).values
            # The log holds the bit patterns of logged_columns(). A null is NaN, which fails both comparisons.
            valid = np.flatnonzero((served >= 0) & (served <= IDENTITY_MASK))
            bits = served[valid].astype(np.uint64)

            if isinstance(feature, FidFeature):
                values = columns[feature.name].fids.copy()
                values[valid] = bits | slot_prefix(feature.name, feature.slot)
                columns[feature.name] = FidColumn(values)
            elif isinstance(feature, DenseFeature):
                numbers = dense[:, self.numbers.index(feature.name)]
                numbers[valid] = bits.astype(np.uint32).view(np.float32)
                numbers[~np.isfinite(numbers)] = feature.default_input

        self._recompute_crosses(columns)
        return replace(batch, columns=columns, dense=dense)


def _stored_bits(rows: F32, places: I64) -> U64:
    """Return the value in each of rows[places], or _NOT_STORED for an empty row or the index -1."""
    ticks, low, high = rows.view(np.uint32).T[:ENTRY].astype(np.uint64, order="C")
    bits = np.where(ticks, high << np.uint64(24) | low, _NOT_STORED)
    # The index -1 selects the appended element.
    return np.concatenate([bits, [_NOT_STORED]]).take(places)


def attribute_times_us(feature: Feature, owners: U64, pull: Pull) -> I64:
    """Return the event time of each owner's stored value of a single-valued attribute. It is negative if there is none."""
    _, salt = attribute_owner_and_salt(feature)
    rows = pull({Attributes.table: owners ^ salt})[Attributes.table]
    ticks, *_, sort_key_low, sort_key_high = rows.view(np.uint32).astype(np.int64).T
    return times_of_sort_keys(ticks, sort_key_low, sort_key_high)


def crosses_containing(features: Sequence[Feature], spec: FeatureSpec) -> tuple[Cross, ...]:
    """Return the crosses that include any of the features."""
    names = {feature.name for feature in features}
    return tuple(f for f in spec.features if isinstance(f, Cross) and not names.isdisjoint(f.of))


def _exact_value_keys(feature: Numeric) -> list[tuple[str, np.uint64]]:
    """Return the three storage keys of a numeric attribute: its model input, and its exact value in two."""
    owner, salt = attribute_owner_and_salt(feature)
    return [(owner, salt ^ np.uint64(part)) for part in (0, *_EXACT_PART_SALTS)]


def attribute_owner_and_salt(feature: Feature) -> tuple[str, np.uint64]:
    """Return the ID feature that an attribute belongs to, and a salt hashed from the attribute's settings."""
    settings = sorted(
        (k, str(v)) for k, v in feature.identity_settings().items() if k not in _UNHASHED_SETTINGS
    )
    salt = xxh3_64_intdigest(repr((feature.kind, settings)).encode()) & IDENTITY_MASK
    return feature.attribute_of or "", np.uint64(salt)
