"""Shards that count records with ids, and what they must have counted."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from tests.worker.elsewhere import Shards
from tests.worker.learning import TABLE
from tests.worker.record_ids import COUNT, Ids, identity
from trilith.ps.shard.shard import ShardSpec

if TYPE_CHECKING:
    from tests.worker.command import Command


BATCH = 7
ROOMY = replace(COUNT, capacity_rows=10_000)


def shards_of(number: int, seed: int = 0, loss: float = 0.0) -> Shards:
    specs = [ShardSpec("m", (ROOMY,), shard=shard) for shard in range(number)]
    return Shards(specs, np.random.default_rng(seed), loss)


def assert_counted_once(shards: Shards, source: Ids, passes: int = 1) -> None:
    expected = {
        (1 << 48) + identity(name, offset): float(passes)
        for name, size in source.sizes.items()
        for offset in range(size)
        if offset not in source.bad
    }
    found: dict[int, float] = {}
    for process in shards.processes:
        rows = process.shard.table(TABLE).export()
        found.update(zip(rows.fids.tolist(), rows.weights[:, 0].tolist(), strict=True))
    assert found == expected
    assert len({str(sorted(p.shard.positions().items())) for p in shards.processes}) == 1


def reported_examples(command: Command) -> int:
    state = command.state()
    return 0 if state is None else state.examples
