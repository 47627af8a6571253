"""Deduplicate a batch's feature IDs for each embedding table, and map every occurrence to its unique ID."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import Lookup, PackedIndices
from trilith.model.kernels.unique import unique_fids, unique_fids_small

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import I32, I64, U32, U64
    from trilith.model.batch import Batch
    from trilith.model.fid_columns import PackedColumns


class LookupBuilder:
    """Deduplicates the feature IDs of batches into Lookup objects. Reuses buffers and is not thread-safe.

    tables: The names of the features in each table (FeatureLayout.tables).
    """

    def __init__(self, tables: Mapping[str, Sequence[str]]) -> None:
        self._tables = {table: tuple(names) for table, names in tables.items()}
        self._reserve(1)

    def build(self, batch: Batch) -> dict[str, Lookup]:
        """Deduplicate a batch's feature IDs, and return a new Lookup for each embedding table.

        The unique IDs are ordered by first occurrence, feature by feature, so the order is deterministic.
        """
        return {
            table: self._build_lookup(batch.packed_columns(names).compact())
            for table, names in self._tables.items()
        }

    def unique(self, fids: U64) -> tuple[U64, I64]:
        """Return the unique feature IDs in order of first occurrence, and each input's index among them."""
        kernel = unique_fids_small if len(fids) <= BRIEF else unique_fids
        distinct, inverse = self._deduplicate(fids, kernel)
        return self._unique[:distinct].copy(), inverse

    def _deduplicate(
        self, fids: U64, kernel: Callable[[U64, I32, U64, U32, I64], int] = unique_fids
    ) -> tuple[int, I64]:
        """Deduplicate fids into scratch memory. Return the unique count and each input's index."""
        if len(fids) > len(self._unique):
            self._reserve(len(fids))
        inverse: I64 = np.empty(len(fids), np.int64)
        hash_table = self._hash_table[: _next_power_of_two(2 * len(fids))]
        return kernel(fids, hash_table, self._unique, self._counts, inverse), inverse

    def _build_lookup(self, columns: PackedColumns) -> Lookup:
        distinct, inverse = self._deduplicate(columns.fids)
        indices = PackedIndices(columns.with_fids(inverse.view(np.uint64)))
        return Lookup(self._unique[:distinct].copy(), self._counts[:distinct].copy(), indices)

    def _reserve(self, occurrences: int) -> None:
        self._hash_table: I32 = np.empty(_next_power_of_two(2 * occurrences), np.int32)
        self._unique: U64 = np.empty(occurrences, np.uint64)
        self._counts: U32 = np.empty(occurrences, np.uint32)


def _next_power_of_two(n: int) -> int:
    return 1 << max(n - 1, 1).bit_length()
