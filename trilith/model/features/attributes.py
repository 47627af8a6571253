"""Store the last known value of a feature per ID, such as an item's price, and fill it in when missing."""

from __future__ import annotations

from dataclasses import dataclass, replace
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
from trilith.ps.state.event_order import times_of_sort_keys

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
_BESIDE = ("name", "slot", "table", "missing", "attribute_of", "pooling")
# Arbitrary 48-bit patterns that give the two parts of an exact value their own rows.
_PARTS = (0xA5C3_17E9_4B6D, 0x6F1B_D283_9C57)


class AttributeEnricher(Enricher):
    """The base class of enrichers for `attribute_of` features. `crosses` are recomputed from their values."""

    crosses: tuple[Cross, ...]

    @property
    def key_features(self) -> list[str]:
        return [feature.attribute_of or "" for feature in self.features]

    @property
    def id_columns(self) -> tuple[str, ...]:
        return (*super().id_columns, *(cross.name for cross in self.crosses))

    @property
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

    table, rule, width = "@attributes", AppendLatest(), ENTRY_WIDTH

    @classmethod
    def from_spec(cls, spec: FeatureSpec, *, expires: bool) -> Self:
        own = (feature for feature in spec.features if feature.attribute_of)
        found = tuple(feature for feature in own if not (feature.is_vector or feature.has_many))
        return cls(
            found,
            crosses_containing(found, spec),
            spec.layout.numbers,
            expires,
            spec.filterable_numerics,
        )

    def keys(self, examples: Examples) -> Keys:
        filtered = () if examples.batch.exact is None else self.filtered
        exact = [key for feature in filtered for key in _exact_value_keys(feature)[1:]]
        return examples.keys([*map(attribute_owner_and_salt, self.features), *exact])

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched:
        del pull
        columns, dense = examples.columns, examples.writable_dense()
        updates, exact = np.zeros_like(rows), examples.batch.exact
        parts = iter(keys.places[len(self.features) :])
        for number, values in zip(self.filtered, () if exact is None else exact.T, strict=False):
            given = examples.mask_to_store(~np.isnan(values))
            for bits in pack_exact_numbers(values, dense[:, self.numbers.index(number.name)]):
                entries = SequenceEntries(given, bits.view(np.int64))
                latest_list_values(examples, next(parts), entries, rows.copy(), updates, 1)
        for feature, places in zip(self.features, keys.places, strict=False):
            if isinstance(feature, FidFeature):
                values = columns[feature.name].fids
                lacks, bits = is_missing(values), values & np.uint64(IDENTITY_MASK)
            else:
                numbers = dense[:, self.numbers.index(feature.name)]
                lacks, bits = np.isnan(numbers), numbers.copy().view(np.uint32).astype(np.uint64)
            if examples.batch.cleared is not None:  # the missing value is then stored
                lacks &= ~examples.batch.cleared_mask(feature.name)
            entries = SequenceEntries(examples.mask_to_store(~lacks), bits.view(np.int64))
            found = latest_list_values(examples, places, entries, rows.copy(), updates, 1)
            assert found.offsets is not None  # noqa: S101  # latest_list_values() sets them
            has_one = np.diff(found.offsets) > 0
            filled = np.flatnonzero(lacks & has_one)
            last = found.fids[found.offsets[filled]]
            if isinstance(feature, FidFeature):
                values = values.copy()
                values[filled] = last | slot_prefix(feature.name, feature.slot)
                columns[feature.name] = FidColumn(values)
            elif isinstance(feature, DenseFeature):
                numbers[filled] = last.astype(np.uint32).view(np.float32)
                numbers[np.isnan(numbers)] = feature.default_input
        self._recompute_crosses(columns)
        return Enriched(keys.fids, rows, updates)

    def stored_exact_values(self, feature: Numeric, batch: Batch, pull: Pull) -> Exact:
        """Return each example's stored exact value of a numeric feature, or NaN if none is stored.

        If an older checkpoint has only the transformed model input, the value is estimated from that input.
        """
        examples = Examples(batch)
        fids, places = examples.keys(_exact_value_keys(feature))
        rows = pull({self.table: fids})[self.table]
        nothing = SequenceEntries(np.zeros(batch.size, np.bool_), np.zeros(batch.size, np.int64))
        bits, present = np.zeros((3, batch.size), np.uint64), np.zeros((3, batch.size), np.bool_)
        for at, own in enumerate(places):
            latest = latest_list_values(examples, own, nothing, rows, rows, 1)
            present[at] = latest.lengths > 0
            bits[at, present[at]] = latest.fids
        inputs = np.where(
            present[0], bits[0].astype(np.uint32).view(np.float32), np.float32(np.nan)
        )
        found = unpack_exact_numbers(bits[1], bits[2], inputs)
        found[np.isnan(inputs)] = np.nan
        if (inexact := np.isnan(found) & ~np.isnan(inputs)).any():
            found[inexact] = feature.estimate_raw_values(inputs[inexact])
        return found

    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        """Return the attribute values for the impression log, as integer bit patterns to avoid rounding."""
        return {
            served_column_name(feature): pa.array(
                fids_to_values(batch.columns[feature.name].fids)
                if isinstance(feature, FidFeature)
                else batch.dense[:, self.numbers.index(feature.name)]
                .view(np.uint32)
                .astype(np.int64)
            )
            for feature in self.features
        }

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        columns, dense = dict(batch.columns), batch.dense.copy()
        for feature in self.features:
            column = rows.optional_column(feature.name, served_column_name(feature))
            served = np.empty(0) if column is None else parse_numbers(column).values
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


def attribute_times_us(feature: Feature, owners: U64, pull: Pull) -> I64:
    """Return the event times of some IDs' stored values of a single-valued attribute, or a negative number."""
    rows = pull({Attributes.table: owners ^ attribute_owner_and_salt(feature)[1]})[Attributes.table]
    ticks, *_, low, high = rows.view(np.uint32).astype(np.int64).T
    return times_of_sort_keys(ticks, low, high)


def crosses_containing(features: Sequence[Feature], spec: FeatureSpec) -> tuple[Cross, ...]:
    """Return the crosses that include any of the features."""
    names = {feature.name for feature in features}
    return tuple(f for f in spec.features if isinstance(f, Cross) and not names.isdisjoint(f.of))


def _exact_value_keys(feature: Numeric) -> list[tuple[str, np.uint64]]:
    """Return the three storage keys of a numeric attribute: its model input, and its exact value in two."""
    owner, salt = attribute_owner_and_salt(feature)
    return [(owner, salt ^ np.uint64(part)) for part in (0, *_PARTS)]


def attribute_owner_and_salt(feature: Feature) -> tuple[str, np.uint64]:
    """Return the ID feature that an attribute belongs to, and a salt hashed from the attribute's settings."""
    settings = sorted(
        (k, str(v)) for k, v in feature.identity_settings().items() if k not in _BESIDE
    )
    salt = xxh3_64_intdigest(repr((feature.kind, settings)).encode()) & IDENTITY_MASK
    return feature.attribute_of or "", np.uint64(salt)
