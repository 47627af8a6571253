"""Attributes: what was last said of an id, for examples that do not say it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from trilith.model.batch import FidColumn
from trilith.model.features.cross import Cross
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

    from trilith.model.arrow import Column
    from trilith.model.batch import Batch
    from trilith.model.features.feature import Feature
    from trilith.model.features.memories import Read
    from trilith.model.features.rows import Rows
    from trilith.ps.arrays import F32, I64, Bool

# What decides nothing of the value that is kept.
_BESIDE = ("name", "slot", "table", "missing", "attribute_of")


@dataclass(frozen=True, slots=True)
class Attributes:
    """The features of a job that have attribute_of, and the crosses of these; see model.features.memories.Memory. numbers: the names of all
    dense inputs.

    What is kept is the id, or the input as the model has it: 32 bits of a float.
    """

    features: tuple[Feature, ...]
    crosses: tuple[Cross, ...]
    numbers: tuple[str, ...]
    expires: bool = False

    @property
    def table(self) -> str:
        return ATTRIBUTES

    def complete(self, batch: Batch, pages: I64, read: Read, views: Bool | None = None) -> Recalled:
        ids = [batch.columns[one.attribute_of or ""].fids for one in self.features]
        keys = [fids ^ pattern_of(one) for one, fids in zip(self.features, ids, strict=True)]
        fids, places = rows_of(keys, ids)
        known = read(fids)
        noted = np.zeros_like(known)
        columns, dense = dict(batch.columns), batch.dense.copy()
        for one, own in zip(self.features, places, strict=True):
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
    features: tuple[Feature, ...], numbers: tuple[str, ...], *, expires: bool
) -> Attributes | None:
    """What completes features by attributes; None: none has any."""
    found = tuple(one for one in features if one.attribute_of is not None and not one.is_vector)
    names = {one.name for one in found}
    crosses = (one for one in features if isinstance(one, Cross) and not names.isdisjoint(one.of))
    return Attributes(found, tuple(crosses), numbers, expires) if found else None


def pattern_of(feature: Feature) -> np.uint64:
    """What is kept of an id lies apart for each column, and for each way to read it."""
    said = sorted((k, str(v)) for k, v in feature.identity().items() if k not in _BESIDE)
    return np.uint64(xxh3_64_intdigest(repr((feature.kind, said)).encode()) & IDENTITY_MASK)
