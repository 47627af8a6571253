"""A predictor's source of weights that reads local shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.serving.replica.evidence import evidence_table_name
from trilith.serving.replica.freshness import ModelVersion, ShardVersion
from trilith.serving.replica.weights import ModelWeights

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.ps.client import RoutingClient
    from trilith.ps.shard.shard import Shard


class ShardWeightSource:
    """Pulls the current rows and dense variables for each prediction."""

    def __init__(self, shards: Sequence[Shard], client: RoutingClient) -> None:
        self._first = shards[0]
        self._client = client
        self._shards = shards
        # Maps the name of each evidence table to its table of weights. Evidence measures how much training data
        # supports a weight. Replicas keep it in separate tables, but shards have it in their optimizer state.
        self._uncertain = {
            evidence_table_name(table.name): table.name for table in shards[0].spec.tables
        }

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        stored = {
            name: table_fids for name, table_fids in fids.items() if name not in self._uncertain
        }
        pulled = self._client.begin_pull(stored, dense="views").result()
        rows = dict(pulled.rows)
        for name in fids.keys() - stored.keys():
            per_shard = [
                shard.table(self._uncertain[name]).evidence(fids[name]) for shard in self._shards
            ]
            rows[name] = np.sum(per_shard, axis=0)[:, None]  # only one shard has each row
        # These weights come from no sealed block, so their version has only an event time.
        shard = ShardVersion(
            shard=0, generation=0, epoch=0, event_ts_us=self._first.trained.event_ts_us, sealed_us=0
        )
        return ModelWeights(rows, pulled.dense, {}, ModelVersion("", (shard,)))

    def when_ready(self, callback: Callable[[], None]) -> None:
        callback()
