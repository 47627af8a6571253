"""The base class of statistics and pair counts, whose served values are logged in a packed column."""

from __future__ import annotations

from abc import abstractmethod
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.columns.arrow import null_mask
from trilith.model.columns.packed import (
    pack_column,
    packed_column_name,
    packed_statistic_names,
    unpack_column,
)
from trilith.model.features.enricher import Enricher

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.features.rows import InputRows

SUBJECT = "statistics"


class CountingEnricher(Enricher):
    """An enricher whose features are adjacent dense inputs, after all those that records give."""

    @abstractmethod
    def dense_input_slice(self, dense: F32) -> F32:
        """Return a view (float32[n, k]) of this enricher's inputs."""

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(feature.name for feature in self.features)

    @cached_property
    def column(self) -> str:
        """The name of the packed column in which impressions carry these statistics."""
        return packed_column_name(self.names)

    def logged_columns(self, batch: Batch) -> Mapping[str, Any]:
        return {self.column: pack_column(self.dense_input_slice(batch.dense))}

    def read_logged_statistics(self, rows: InputRows, out: F32) -> None:
        """Copy the logged statistics to `out` (float32[n, k]), and reject invalid rows."""
        read_packed_values(rows, self.names, out)

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        """Return the batch unchanged, because feature extraction already read the logged statistics."""
        del rows
        return batch


def read_packed_values(rows: InputRows, names: tuple[str, ...], out: F32) -> None:
    """Copy the values with these names from the rows' packed columns to `out`, and reject invalid rows.

    Another model may have logged other values, of which those that both models use are copied. The column
    with exactly these names takes precedence.
    """
    # The exact match sorts last, so its values overwrite the others.
    for column_name in sorted(rows.names, key=lambda name: packed_statistic_names(name) == names):
        # A packed column's name lists its values. Any other column has no members.
        members = packed_statistic_names(column_name)
        if not members or {*members}.isdisjoint(names) or not rows.has_typed_column(column_name):
            continue

        # `values` has a row only for each valid record.
        column = rows.column(SUBJECT, column_name)
        values, is_valid = unpack_column(column, len(members))
        is_bad = ~is_valid & ~null_mask(column)
        if np.isinf(values).any():
            is_bad[is_valid] = np.isinf(values).any(axis=1)
        if is_bad.any():
            rows.reject(is_bad, SUBJECT, column_name, "lacks a finite number for some statistic")

        if members == names:
            out[is_valid] = values
        else:
            targets = [index for index, name in enumerate(names) if name in members]
            sources = [members.index(names[index]) for index in targets]
            out[np.flatnonzero(is_valid)[:, None], targets] = values[:, sources]
