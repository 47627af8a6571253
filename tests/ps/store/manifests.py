"""Manifests made up for tests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.block import Cursor
from trilith.ps.features import FeatureDescription
from trilith.ps.store.description import DenseDescription, ModelDescription, TableDescription
from trilith.ps.store.manifest import Manifest, ShardChain

if TYPE_CHECKING:
    from collections.abc import Sequence

DESCRIPTION = ModelDescription(
    seed=7,
    tables={
        "default": TableDescription(8, 8, "adagrad", "uniform 0.01", {2: "kept 60 s", 1: "x"}),
        "bias": TableDescription(1, 2, "ftrl", "zeros", {}),
    },
    dense={
        "mlp.w": DenseDescription((4, 2), 8, "adam", ((("user", 3), ("age", 1)), None)),
        "bias": DenseDescription((), 0, "sgd"),
    },
    features=(
        FeatureDescription("user", "categorical", (("column", "uid"),), "default", 2),
        FeatureDescription("age", "numeric", (("scale", "1"), ("column", "age"))),
        FeatureDescription("both", "cross", (), "default", 1, ("user", "os"), in_use=False),
    ),
)


def chain(shard: int, base: int | None, blocks: Sequence[int], generation: int = 1) -> ShardChain:
    """A chain of one generation."""
    return ShardChain(
        shard,
        None if base is None else Cursor(base, generation),
        tuple(Cursor(epoch, generation) for epoch in blocks),
        {"p0": 100},
    )


def make_manifest(
    epoch: int,
    chains: Sequence[ShardChain] | None = None,
    *,
    generation: int = 1,
    created_us: int = 1_700_000_000_000_000,
) -> Manifest:
    """A checkpoint; without chains, of two shards from nothing, a block an epoch."""
    if chains is None:
        chains = [chain(shard, None, range(1, epoch + 1), generation) for shard in range(2)]
    return Manifest(
        at=Cursor(epoch, generation),
        model="ctr",
        description=DESCRIPTION,
        shards=tuple(chains),
        positions={"p1": 7, "p0": 100},
        event_ts_us=1_600_000_000_000_000,
        created_us=created_us,
        bytes_written=123,
        rows={"default": 5, "bias": 0},
        aligned=epoch % 2 == 0,
        skips={"p0": ((3, 5), (9, 12))},
        worker=b"\0worker",
    )
