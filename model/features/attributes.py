"""Attributes: what was last said of an id, for examples that do not say it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from trilith.model.batch import FidColumn
from trilith.model.features.cross import Cross
from trilith.model.features.exact_numbers import Exact, packed, unpacked
from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.features.memories import (
    Entries,
    Recalled,
    identities,
    is_missing,
    recalled,
    rows_of,
    served_column,
)
from trilith.model.fids import IDENTITY_MASK, slot_prefix
from trilith.model.numbers import numbers_of
from trilith.ps.features import ATTRIBUTES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.arrow import Column
    from trilith.model.batch import Batch
    from trilith.model.features.feature import Feature
    from trilith.model.features.memories import Read
    from trilith.model.features.numeric import Numeric
    from trilith.model.features.rows import Rows

# What decides nothing of the value that is kept.
_BESIDE = ("name", "slot", "table", "missing", "attribute_of")
# Arbitrary 48 bits each, which set the rows of an exact value apart.
_PARTS = (0xA5C3_17E9_4B6D, 0x6F1B_D283_9C57)


@dataclass(frozen=True, slots=True)
class Attributes:
    """The features of a job that have attribute_of, and the crosses of these; see model.features.memories.Memory. numbers: the names of all
    dense inputs.

    What is kept is the id, or the input as the model has it: 32 bits of a float. filtered: the features whose exact
    values are kept as well, in two more rows each (FeatureSpec.filtered_numbers).
    """

    features: tuple[Feature, ...]
    crosses: tuple[Cross, ...]
    numbers: tuple[str, ...]
    expires: bool = False
    filtered: tuple[Numeric, ...] = ()

    @property
    def table(self) -> str:
        return ATTRIBUTES

    def complete(self, batch: Batch, pages: I64, read: Read, views: Bool | None = None) -> Recalled:
        ids = [batch.columns[one.attribute_of or ""].fids for one in self.features]
        keys = [fids ^ pattern_of(one) for one, fids in zip(self.features, ids, strict=True)]
        exact: list[Entries] = []
        for number, values in zip(
            self.filtered, () if batch.exact is None else batch.exact.T, strict=False
        ):
            inputs, owners = (
                batch.dense[:, self.numbers.index(number.name)],
                batch.columns[number.attribute_of or ""].fids,
            )
            given = ~np.isnan(values) if views is None else ~np.isnan(values) & views
            exact += [Entries(given, bits.view(np.int64)) for bits in packed(values, inputs)]
            keys += _keys_of(number, owners)[1:]
            ids += [owners, owners]
        fids, places = rows_of(keys, ids)
        known = read(fids)
        noted = np.zeros_like(known)
        for entries, own in zip(exact, places[len(self.features) :], strict=True):
            recalled(batch, pages, own, entries, known.copy(), noted, 1)
        columns, dense = dict(batch.columns), batch.dense.copy()
        for one, own in zip(self.features, places, strict=False):
            if isinstance(one, FidFeature):
                values = columns[one.name].fids
                lacks, bits = is_missing(values), values & np.uint64(IDENTITY_MASK)
            else:
                numbers = dense[:, self.numbers.index(one.name)]
                lacks, bits = np.isnan(numbers), numbers.copy().view(np.uint32).astype(np.uint64)
            entries = Entries(~lacks if views is None else ~lacks & views, bits.view(np.int64))
            found = recalled(batch, pages, own, entries, known.copy(), noted, 1)
            assert found.offsets is not None  # noqa: S101  # as memories have it
            has_one = np.diff(found.offsets) > 0
            filled = np.flatnonzero(lacks & has_one)
            last = found.fids[found.offsets[filled]]
            if isinstance(one, FidFeature):
                values = values.copy()
                values[filled] = last | slot_prefix(one.name, one.slot)
                columns[one.name] = FidColumn(values)
            elif isinstance(one, DenseFeature):
                numbers[filled] = last.astype(np.uint32).view(np.float32)
                numbers[lacks & ~has_one] = one.without
        return Recalled(self._with(batch, columns, dense), fids, noted, known)

    def exact(self, feature: Numeric, batch: Batch, read: Read) -> Exact:
        """Return the stored value of a filtered feature for each example; NaN if there is none.

        A store that was written without exact values has only the input, from which the value is estimated.
        """
        owners = batch.columns[feature.attribute_of or ""].fids
        fids, places = rows_of(_keys_of(feature, owners), [owners] * 3)
        known, pages = read(fids), np.array([0, batch.size])
        nothing = Entries(np.zeros(batch.size, np.bool_), np.zeros(batch.size, np.int64))
        bits, there = np.zeros((3, batch.size), np.uint64), np.zeros((3, batch.size), np.bool_)
        for at, own in enumerate(places):
            latest = recalled(batch, pages, own, nothing, known.copy(), np.zeros_like(known), 1)
            there[at] = latest.lengths > 0
            bits[at, there[at]] = latest.fids
        inputs = np.where(there[0], bits[0].astype(np.uint32).view(np.float32), np.float32(np.nan))
        found = unpacked(bits[1], bits[2], inputs)
        if (inexact := np.isnan(found) & there[0]).any():
            found[inexact] = feature.estimated(inputs[inexact])
        return found

    def logged(self, batch: Batch) -> Mapping[str, Column]:
        """Ids by their 48 bits, numbers by their 32: whole numbers stay the same in every format, and NaN is one of them."""
        return {
            served_column(one): pa.array(
                identities(batch.columns[one.name].fids)
                if isinstance(one, FidFeature)
                else batch.dense[:, self.numbers.index(one.name)].view(np.uint32).astype(np.int64)
            )
            for one in self.features
        }

    def as_served(self, batch: Batch, rows: Rows) -> Batch:
        columns, dense = dict(batch.columns), batch.dense.copy()
        for one in self.features:
            column = rows.optional(one.name, served_column(one))
            served = np.empty(0) if column is None else numbers_of(column).values
            there = np.flatnonzero((served >= 0) & (served <= IDENTITY_MASK))
            bits = served[there].astype(np.uint64)
            if isinstance(one, FidFeature):
                values = columns[one.name].fids.copy()
                values[there] = bits | slot_prefix(one.name, one.slot)
                columns[one.name] = FidColumn(values)
            elif isinstance(one, DenseFeature):
                numbers = dense[:, self.numbers.index(one.name)]
                numbers[there] = bits.astype(np.uint32).view(np.float32)
                numbers[~np.isfinite(numbers)] = one.without
        return self._with(batch, columns, dense)

    def _with(self, batch: Batch, columns: dict[str, FidColumn], dense: F32) -> Batch:
        for cross in self.crosses:
            columns[cross.name] = cross.crossed(columns)
        return replace(batch, columns=columns, dense=dense)


def attributes_of(
    features: tuple[Feature, ...],
    numbers: tuple[str, ...],
    *,
    expires: bool,
    filtered: tuple[Numeric, ...] = (),
) -> Attributes | None:
    """What completes features by attributes; None: none has any."""
    found = tuple(one for one in features if one.attribute_of is not None and not one.is_vector)
    names = {one.name for one in found}
    crosses = (one for one in features if isinstance(one, Cross) and not names.isdisjoint(one.of))
    return Attributes(found, tuple(crosses), numbers, expires, filtered) if found else None


def _keys_of(feature: Numeric, owners: U64) -> list[U64]:
    """Return the keys of a filtered feature's rows: of the input, and of both parts of the exact value."""
    keys = owners ^ pattern_of(feature)
    return [keys, *(keys ^ np.uint64(pattern) for pattern in _PARTS)]


def pattern_of(feature: Feature) -> np.uint64:
    """What is kept of an id lies apart for each column, and for each way to read it."""
    said = sorted((k, str(v)) for k, v in feature.identity().items() if k not in _BESIDE)
    return np.uint64(xxh3_64_intdigest(repr((feature.kind, said)).encode()) & IDENTITY_MASK)
