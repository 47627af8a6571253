"""Train several shards of this process in place, one example at a time (docs/design/parallel-training.md#copies).

Each shard finds or creates its rows of a batch, and one kernel call then trains them at their addresses. The
result is that of a working copy (ps.per_example.working_copy) with a single worker.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.ps.admission import AdmitAll
from trilith.ps.dense.store import DenseStore
from trilith.ps.kernels.example_rows import RUN, row_scratch_length
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.ps.shard.example_push import train_on_examples
from trilith.ps.shard.handle import LendingShard
from trilith.ps.state.kernels.placed import place_rows
from trilith.ps.table.arrays import as_fids
from trilith.ps.table.examples import PlacedRows, lookup_buffers, train_kalman

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, U8
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import ExamplePush, Push, RowGradients
    from trilith.ps.shard.shard import Shard
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.examples import KalmanState, Lent


_WORD_BYTES = 4


def can_train_jointly(client: RoutingClient, specs: Sequence[ShardSpec]) -> bool:
    """Return whether all shards are in this process, and their embedding tables neither reject nor evict IDs."""
    tables = [table for spec in specs for table in spec.tables if not table.is_state_table]
    return (
        all(isinstance(shard, LendingShard) for shard in client.shards)
        and all(isinstance(slot.admission, AdmitAll) for table in tables for slot in table.slots)
        and all(table.on_full == "error" for table in tables)
    )


def train_jointly(client: RoutingClient, examples: ExamplePush) -> F32 | None:
    """Train as Shard.train_examples() does, under the locks of all shards. Call can_train_jointly() first.

    Returns None, and changes nothing, if a shard already has the batch or may have no room for it.
    """
    vectors = {} if examples.vectors is None else {examples.table: examples.vectors}
    parts = client.split(examples.to_push(vectors, examples.statistics))
    statistics = {key: grad for part in parts for key, grad in part.dense.items()}
    size = examples.fids.size
    with ExitStack() as locks:
        shards = [locks.enter_context(cast("LendingShard", at).borrow()) for at in client.shards]
        work = list(zip(shards, parts, strict=True))
        if not all(shard.can_accept_push(part, examples.table, size) for shard, part in work):
            return None
        dense = DenseStore((), 0)
        for shard in shards:
            dense.share_variables_of(shard.dense)
            shard.budget.before_push()
        predictions = train_on_examples(
            _JointTable(examples.table, shards, parts),
            dense,
            replace(examples, statistics=statistics),
            now_s=0,
            salt=0,
            version=0,
        )
        for shard, part in work:
            shard.finish_push(part, size // len(work))
    return predictions


@cache
def _owned_buckets(shards: int) -> U8:
    """Return uint8[shards, BUCKETS], with 1 where a shard owns a bucket."""
    return np.equal.outer(np.arange(shards), even_shard_map(shards)).astype(np.uint8)


class _JointTable:
    """One table of all shards, for one batch. Each shard uses its own event clock instead of `now_s`."""

    def __init__(self, name: str, shards: Sequence[Shard], parts: Sequence[Push]) -> None:
        self._tables = [shard.table(name) for shard in shards]
        self._parts = parts
        self._times_s = [shard.now_s(parts[0].event_ts_us) for shard in shards]
        self.spec = self._tables[0].spec

    def train_examples(
        self, examples: ExamplePush, variable: Lent, beside: KalmanState, *, now_s: int, salt: int
    ) -> F32:
        addresses = [table.rows.arrays.words.ctypes.data for table in self._tables]
        lowest = self._tables[addresses.index(min(addresses))].rows
        fids = as_fids(examples.fids)
        places = np.empty(examples.fids.size, np.int64)
        buckets = fid_buckets(fids)
        owned = _owned_buckets(len(addresses))
        scratch = np.empty(RUN, np.uint64), np.empty(RUN + 2, np.int64)
        for number, table in enumerate(self._tables):
            table.advance_clock(self._times_s[number])
            rows = table.rows
            shift = (addresses[number] - min(addresses)) // _WORD_BYTES
            given = (
                rows.arrays,
                rows.layout,
                rows.policies,
                fids,
                buckets,
                owned[number],
                rows.epoch,
            )
            removed = rows.reserve_removals(rows.max_removals(fids.size))
            lookups = lookup_buffers(rows, row_scratch_length(RUN))
            place_rows(*given, removed, *lookups, *scratch, shift, places)
        # Kernels do not check indexes, so offsets from the lowest table reach the rows of all tables.
        placed = PlacedRows(lowest.arrays.words, lowest.layout._replace(stride=1), places)
        return train_kalman(
            lowest, examples, variable, beside, now_s=now_s, salt=salt, placed=placed
        )

    def update(self, gradients: RowGradients, *, now_s: int) -> None:
        del gradients, now_s  # the parts have them
        for table, part in zip(self._tables, self._parts, strict=True):
            for own in part.rows.values():
                table.update(own, now_s=table.clock_s)
