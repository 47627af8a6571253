"""A shard with several tables and dense variables, and pushes for it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad, Adam, FtrlProximal
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32


SPEC = ShardSpec(
    model="m",
    tables=(
        TableSpec("linear", 1, FtrlProximal(l1=0.1), capacity_rows=500),
        TableSpec(
            "factors",
            6,
            AdaGrad(),
            Initializer("normal", 0.1, 1),
            slots=(SlotPolicy(1, ttl_s=5),),
            capacity_rows=500,
        ),
    ),
    dense=(
        DenseSpec("w", (3, 2), Adam(), init_scale=0.3),
        DenseSpec("b", (4,), AdaGrad()),
    ),
    seed=9,
)


def make_shard(generation: int = 0, spec: ShardSpec = SPEC) -> Shard:
    return Shard(spec, generation=generation)


def make_rows(rng: np.random.Generator, width: int, size: int = 30) -> RowGradients:
    fids = rng.choice(120, size, replace=False).astype(np.uint64)
    fids |= rng.integers(0, 2, size, dtype=np.uint64) << np.uint64(48)
    grads: F32 = rng.standard_normal((size, width), dtype=np.float32)
    return RowGradients(fids, grads, rng.integers(1, 5, size).astype(np.uint32))


def make_push(
    seed: int, begin: int, end: int, *, partition: str = "p", generation: int = 0
) -> Push:
    """A push whose content depends on its position and the seed alone."""
    rng = np.random.default_rng((seed, begin))
    return Push(
        (Span(partition, begin, end),),
        event_ts_us=begin * 1_000_000,
        generation=generation,
        rows={"linear": make_rows(rng, 1), "factors": make_rows(rng, 6)},
        dense={
            "w": rng.standard_normal((3, 2), dtype=np.float32),
            "b": rng.standard_normal(4, dtype=np.float32),
        },
    )


def make_trained_shard() -> Shard:
    """One that has learned [10, 30) of partition p."""
    shard = make_shard()
    shard.push(make_push(1, 10, 20))
    shard.push(make_push(1, 20, 30))
    return shard


def push_of(seed: int, *spans: Span) -> Push:
    """A push that several partitions have a part in."""
    return replace(make_push(seed, 0, 1), spans=spans)
