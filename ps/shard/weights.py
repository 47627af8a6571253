"""Frozen copies of the weights of in-process shards, for predicting with an earlier model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense.slices import join_weights
from trilith.ps.messages import PulledWeights
from trilith.ps.table import Table

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.ps.shard.spec import ShardSpec


@dataclass(frozen=True, slots=True)
class ShardWeights:
    """A read-only copy of one shard's weights, without expired rows.

    tables: The fids, uint64[n], and weights, float32[n, width], of each table.
    """

    spec: ShardSpec
    tables: Mapping[str, tuple[U64, F32]]
    dense: Mapping[str, F32]


class _IndexedRows:
    """One table's rows from all shards, indexed by feature ID."""

    def __init__(self, missing: Table, parts: Sequence[tuple[U64, F32]]) -> None:
        """Index the rows. `missing` is an empty table that supplies the values of unknown feature IDs."""
        fids = np.concatenate([part_fids for part_fids, _ in parts])
        self._missing = missing
        # Only the IDs are sorted, which spares a copy of the weights. `_fids[i]` has the row `_weights[_order[i]]`.
        self._order: I64 = np.argsort(fids)
        self._fids: U64 = fids[self._order]
        weights = [part_weights for _, part_weights in parts]
        self._weights: F32 = weights[0] if len(parts) == 1 else np.concatenate(weights)

    def pull(self, fids: U64) -> F32:
        weights = self._missing.pull(fids)
        if len(self._fids):
            places = np.minimum(np.searchsorted(self._fids, fids), len(self._fids) - 1)
            present = self._fids[places] == fids
            weights[present] = self._weights[self._order[places[present]]]
        return weights


class FrozenWeights:
    """A read-only snapshot of a whole model's weights, with the same pull interface as the shards."""

    def __init__(self, shards: Sequence[ShardWeights], empty: Mapping[str, Table]) -> None:
        """Combine the shards' weights. `empty` comes from create_empty_tables() and supplies values for unknown IDs."""
        self._tables = {
            name: _IndexedRows(table, [shard.tables[name] for shard in shards])
            for name, table in empty.items()
        }
        self._dense = join_weights(
            {key: variable for shard in shards for key, variable in shard.dense.items()}
        )

    def pull(self, fids: Mapping[str, U64]) -> PulledWeights:
        """Return all dense variables, and a copy of the rows for each table's feature IDs."""
        rows = {name: self._tables[name].pull(wanted) for name, wanted in fids.items()}
        return PulledWeights(rows, self._dense)


def create_empty_tables(spec: ShardSpec) -> dict[str, Table]:
    """Create empty versions of a shard's weight tables. They reserve address space, so reuse them."""
    return {
        table.name: Table(table, seed=spec.seed, with_state=False)
        for table in spec.tables
        if not table.is_state_table
    }
