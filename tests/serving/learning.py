"""The model of tests.serving.world on shards that learn, for replicas to follow."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tests.serving.world import DIM, MODEL, NOW_US, SEED, TABLE, TABLE_SPEC, fids_of, make_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.shard.shard import Shard

EVERY = fids_of(60)


def make_specs(shards: int) -> list[ShardSpec]:
    """The specification of each shard, for this many shards."""
    dense = tuple(
        DenseSpec(name, tuple(wanted.shape), Sgd(learning_rate=0.01), init_scale=0.1)
        for name, wanted in make_model().dense_shapes().items()
    )
    return [*specs_by_shard(ShardSpec(MODEL, (TABLE_SPEC,), dense, seed=SEED), shards)]


def learn(shards: Sequence[Shard], step: int) -> None:
    """Push one batch, which depends on the step's number alone."""
    rng = np.random.default_rng(step)
    fids = np.sort(rng.choice(EVERY, 40, replace=False))
    grads = rng.normal(size=(40, 1 + DIM)).astype(np.float32)
    dense = {
        name: rng.normal(size=tuple(wanted.shape)).astype(np.float32)
        for name, wanted in make_model().dense_shapes().items()
    }
    RoutingClient(list(shards)).push(
        Push(
            (Span("p", step, step + 1),),
            event_ts_us=NOW_US + step * 1_000_000,
            rows={TABLE: RowGradients(fids, grads, np.ones(40, dtype=np.uint32))},
            dense=dense,
        )
    )
