"""Compile a shard's kernels before the first batch needs them."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.block.merge import merge_blocks
from trilith.ps.dense.store import warm_up_merging
from trilith.ps.messages import WITH_STATE, Push, RowGradients, StateUpdate
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.optimizers.spec import SampleMerger
from trilith.ps.server.rollback import compare_table
from trilith.ps.shard.delay import warm_up_compensation
from trilith.ps.shard.shard import Shard
from trilith.ps.stream import Span
from trilith.ps.table.eviction import Evictor

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.table import TableSpec

# The synthetic feature IDs per slot.
_ROWS = 8
# A feature ID holds its slot above this many bits.
_SLOT_BITS = 48


def warm_up(spec: ShardSpec) -> None:
    """Compile or load the kernels for a shard's tables, once per process.

    This takes up to a minute at first and a second when cached, which would otherwise delay a failover.
    """
    _warm_up_kernels(replace(spec, model="warm-up", shard=0))


@lru_cache(maxsize=4)
def _warm_up_kernels(spec: ShardSpec) -> None:
    leader = Shard(spec)
    standby = Shard(spec)
    restored = Shard(spec)
    fids = {table.name: synthetic_fids(table) for table in spec.tables}

    blocks = []
    for step in range(2):  # the first step creates rows, the second updates them
        leader.push(_synthetic_push(leader, step, fids))
        leader.pull(fids)
        leader.pull_dense()
        blocks.append(leader.seal(sealed_us=0))
        standby.apply(blocks[-1])
    merge_blocks(blocks)
    warm_up_compensation()
    warm_up_merging()
    initial_state(Sgd(), np.zeros((1, 1), np.float32))  # for the rows that a loop assigns

    # Compile the kernels of a restore, of expiry, of a rollback and of eviction.
    restored.apply(leader.export(sealed_us=0))
    restored.expire(now_s=0, budget_rows=1)
    for name, rows in blocks[0].tables.items():
        if restored.table(name).spec.has_ttl:
            restored.table(name).rows.touch(rows.fids[:0], seen_s=0)
        compare_table(restored.table(name), rows)
        restored.table(name).remove(rows.fids[restored.table(name).contains(rows.fids)])
        Evictor(leader.table(name), max_rows=0).after_push()


def synthetic_fids(table: TableSpec) -> U64:
    """Return a few feature IDs for each of a table's slots."""
    identities = np.arange(_ROWS, dtype=np.uint64)
    slots = [policy.slot for policy in table.slots] or [0]
    return np.concatenate([identities + np.uint64(slot << _SLOT_BITS) for slot in slots])


def _synthetic_push(shard: Shard, step: int, fids: dict[str, U64]) -> Push:
    """Return a push at offset `step` that updates every table and dense variable. Its values do not matter."""
    rows = {}
    state = {}
    for table in shard.spec.tables:
        table_fids = fids[table.name]
        zeros = np.zeros((table_fids.size, table.update_width), np.float32)
        if table.is_state_table:
            state[table.name] = StateUpdate(table_fids, zeros)
        else:
            rows[table.name] = RowGradients(table_fids, zeros, np.ones(table_fids.size, np.uint32))
        if table.update_rule_id == "kalman":  # a working copy pushes such rows with their state
            with_state = np.ones((table_fids.size, table.width + table.state_width), np.float32)
            trained = replace(rows[table.name], grads=with_state, projections=zeros[:, 0])
            rows[table.name + WITH_STATE] = trained

    dense = {name: np.zeros_like(value) for name, value in shard.pull_dense().items()}
    for variable in shard.spec.dense:
        if isinstance(variable.optimizer, SampleMerger):
            updates = variable.optimizer.warm_up_updates(variable.shape)
            dense[variable.name] = updates[step % len(updates)]

    return Push(
        (Span("warm-up", step, step + 1),),
        event_ts_us=0,
        rows=rows,
        state=state,
        dense=dense,
    )
