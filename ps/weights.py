"""Weights as they were at one moment, copied out of the shards of this process: to predict as of then."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense_slices import join_weights
from trilith.ps.messages import Pulled
from trilith.ps.table import Table

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.ps.shard_spec import ShardSpec


@dataclass(frozen=True, slots=True)
class ShardWeights:
    """What one shard holds: by table, fids uint64[n] and weights float32[n, width]; dense variables.

    Rows that were overdue are not in it. The arrays are copies, and nobody writes them.
    """

    spec: ShardSpec
    tables: Mapping[str, tuple[U64, F32]]
    dense: Mapping[str, F32]


class _Rows:
    """The rows of one table, of all shards, by fid."""

    def __init__(self, missing: Table, parts: Sequence[tuple[U64, F32]]) -> None:
        """missing: a table without rows, which says what a fid without one reads as."""
        fids = np.concatenate([fids for fids, _ in parts])
        self._missing = missing
        self._order: I64 = np.argsort(fids)
        self._fids: U64 = fids[self._order]
        self._weights: F32 = np.concatenate([weights for _, weights in parts])

    def pull(self, fids: U64) -> F32:
        weights = self._missing.pull(fids)
        if len(self._fids):
            places = np.minimum(np.searchsorted(self._fids, fids), len(self._fids) - 1)
            there = self._fids[places] == fids
            weights[there] = self._weights[self._order[places[there]]]
        return weights


class FrozenWeights:
    """The weights of all shards of a job, read as the shards would have answered at that moment."""

    def __init__(self, shards: Sequence[ShardWeights], empty: Mapping[str, Table]) -> None:
        """empty: as empty_tables() makes them."""
        self._tables = {
            name: _Rows(table, [shard.tables[name] for shard in shards])
            for name, table in empty.items()
        }
        self._dense = join_weights(
            {key: one for shard in shards for key, one in shard.dense.items()}
        )

    def pull(self, fids: Mapping[str, U64]) -> Pulled:
        """Rows by table, fids uint64[n] -> float32[n, width], the caller's own; all dense variables."""
        rows = {name: self._tables[name].pull(wanted) for name, wanted in fids.items()}
        return Pulled(rows, self._dense)


def empty_tables(spec: ShardSpec) -> dict[str, Table]:
    """The tables of a shard that have weights, without any row, by name. They take address space; make them once."""
    return {
        table.name: Table(table, seed=spec.seed, with_state=False)
        for table in spec.tables
        if not table.is_state
    }
