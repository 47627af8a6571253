"""Flatten a batch into one example-major array of feature IDs, for per-example training."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import ColumnSlices, FidColumn
from trilith.model.kernels.interleave import interleave

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch, Lookup
    from trilith.model.features import FidField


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

    def slice(self, rows: slice, fields: int) -> Flat:
        """Return the feature IDs of a contiguous range of examples, as views where possible."""
        offsets = self.offsets[rows.start : rows.stop + 1]
        begin, end = offsets[0], offsets[-1]
        starts = self.field_offsets
        return Flat(
            self.fids[begin:end],
            self.offsets[: len(offsets)] if starts is None else offsets - begin,
            None
            if starts is None
            else starts[rows.start * fields : rows.stop * fields + 1] - begin,
            None if self.values is None else self.values[begin:end],
        )


class Flattener:
    """Flattens consecutive batches. Batches that are parts of one larger batch are flattened in one step."""

    def __init__(self, fields: Sequence[FidField]) -> None:
        self._fields = fields
        self._last: tuple[Mapping[str, FidColumn], Flat] | None = None

    def flatten(self, batch: Batch) -> Flat:
        """Return the same arrays as flatten(). They may be views, so do not modify them."""
        columns = batch.columns
        if not isinstance(columns, ColumnSlices):
            return flatten_fids(batch, self._fields)
        if self._last is None or self._last[0] is not columns.whole:
            self._last = (
                columns.whole,
                _flatten_fid_columns(columns.whole, columns.whole_size, self._fields),
            )
        return self._last[1].slice(columns.rows, len(self._fields))


def flatten_fids(batch: Batch, fields: Sequence[FidField]) -> Flat:
    """Copy a batch's feature IDs into example-major arrays. Attention-pooled fields are left empty."""
    return _flatten_fid_columns(batch.columns, batch.size, fields)


def flat_lookup_indices(batch: Batch, fields: Sequence[FidField], lookup: Lookup) -> I64:
    """Return the index in lookup.fids of each feature ID that flatten() returns."""
    if all(
        not field.uses_attention and batch.columns[field.name].offsets is None for field in fields
    ):
        by_field = lookup.inverse_index([field.name for field in fields])
        return by_field.reshape(len(fields), batch.size).T.flatten()
    columns = {
        name: FidColumn(places.view(np.uint64), batch.columns[name].offsets)
        for name, places in lookup.inverse.items()
    }
    return _flatten_fid_columns(columns, batch.size, fields).fids.view(np.int64)


def _flatten_fid_columns(
    named: Mapping[str, FidColumn], size: int, fields: Sequence[FidField]
) -> Flat:
    columns = [
        FidColumn.empty(size) if field.uses_attention else named[field.name] for field in fields
    ]
    if all(column.offsets is None for column in columns):
        whole = [np.ascontiguousarray(column.fids) for column in columns]
        addresses = np.array([fids.ctypes.data for fids in whole], dtype=np.int64)
        fids = np.empty(size * len(whole), dtype=np.uint64)
        interleave(addresses, size, fids)
        return Flat(
            fids,
            np.arange(size + 1, dtype=np.int64) * len(columns),
            field_offsets=None,
            values=None,
        )
    lengths = np.stack([column.lengths for column in columns], axis=1)
    # Where each field of each example begins in fids.
    begins = np.zeros(lengths.size + 1, dtype=np.int64)
    np.cumsum(lengths.reshape(-1), out=begins[1:])
    fids = np.empty(begins[-1], dtype=np.uint64)
    values: F32 = np.ones(begins[-1], dtype=np.float32)
    for number, (field, column) in enumerate(zip(fields, columns, strict=True)):
        starts = begins[number : lengths.size : len(columns)]
        mine = lengths[:, number]
        first = np.repeat(np.cumsum(mine) - mine, mine)
        at = np.repeat(starts, mine) + np.arange(column.fids.size) - first
        fids[at] = column.fids
        if field.pooling == "mean":
            values[at] = np.repeat(1.0 / np.maximum(mine, 1), mine)
    return Flat(fids, begins[:: len(columns)].copy(), begins, values)
