"""Flatten a batch into one example-major array of feature IDs, for per-example training."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.kernels.packed import interleave
from trilith.model.kernels.pooling import ATTENTION, POOLING_CODES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch, Lookup
    from trilith.model.features import FidField
    from trilith.model.fid_columns import PackedColumns

_NO_OFFSETS = np.empty(0, np.int64)
_NO_VALUES = np.empty(0, np.float32)


class Flat(NamedTuple):
    """A batch's feature IDs in one flat array, ordered by example and then by field.

    offsets: Example i has fids[offsets[i]:offsets[i + 1]].
    field_offsets: The start of each field of each example, or None if every field has one ID.
    values: The pooling weight of each ID (1 / k in a mean of k values), or None if all are 1.
    """

    fids: U64
    offsets: I64
    field_offsets: I64 | None
    values: F32 | None


class Flattener:
    """Copies the feature IDs of batches into example-major arrays. Attention-pooled fields are left empty."""

    def __init__(self, fields: Sequence[FidField]) -> None:
        self._names = tuple(field.name for field in fields)
        self._poolings = np.array([POOLING_CODES[field.pooling] for field in fields], np.uint8)
        self._weighted = [field for field in fields if field.weighted]
        self._has_lists = any(field.pooling for field in fields)

    def flatten(self, batch: Batch) -> Flat:
        """Return a batch's feature IDs in new arrays."""
        flat = self._interleave(batch.packed_columns(self._names))
        if self._weighted and flat.values is not None and flat.field_offsets is not None:
            for field in self._weighted:
                column = batch.columns[field.name]
                index = self._names.index(field.name)
                lengths = column.lengths

                # Each example's IDs move from their start in the column to their start in the flat array.
                # Field f of example i starts at field_offsets[i * fields + f], and the last offset is the end.
                flat_starts = flat.field_offsets[index : -1 : len(self._names)]
                column_starts = lengths.cumsum() - lengths
                shifts = (flat_starts - column_starts).repeat(lengths)
                flat.values[shifts + np.arange(len(shifts))] *= field.id_factors(column)
        return flat

    def lookup_indices(self, batch: Batch, lookup: Lookup) -> I64:
        """Return the index in lookup.fids of each feature ID that flatten() returns."""
        return self._interleave(lookup.packed_inverse(batch, self._names)).fids.view(np.int64)

    def _interleave(self, columns: PackedColumns) -> Flat:
        size = columns.size
        fields = len(columns)
        # A packed column has the line 0 if it has one ID per example, and another line if it has lists.
        has_lists = self._has_lists or np.count_nonzero(columns.lines)
        if not has_lists:
            fids = np.empty(size * fields, np.uint64)
            interleave(*columns.arrays, self._poolings, fids, _NO_OFFSETS, _NO_VALUES)
            return Flat(fids, np.arange(size + 1) * fields, field_offsets=None, values=None)

        fids = np.empty(columns.id_counts()[self._poolings != ATTENTION].sum(), np.uint64)
        begins = np.empty(size * fields + 1, np.int64)
        values = np.empty(len(fids), np.float32)
        interleave(*columns.arrays, self._poolings, fids, begins, values)
        return Flat(fids, begins[::fields].copy(), begins, values)
