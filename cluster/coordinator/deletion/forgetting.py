"""Delete IDs from a running job, and purge their rows from its shards (docs/design/state.md#deletions).

A deletion maps columns to the identities of their deleted IDs. forget() saves the IDs as *pending*, and the
coordinator's purge loop then calls purge(). An ID stops being pending once it is saved with an epoch that lacks its
rows.
"""

from __future__ import annotations

from collections import defaultdict
from operator import methodcaller
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import JobBusyError
from trilith.base.metrics import sum_records
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.shards.leader_calls import call_all_leaders
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.engine.saved_ids import erase_saved_ids
from trilith.model.combined_keys import combined_steps
from trilith.model.deleted_ids import deleted_fids
from trilith.ps.deletions import is_among
from trilith.ps.shard.layer_sync import Layers
from trilith.ps.status import TableCounter
from trilith.ps.store.reading.deleted_rows import stored_deleted_fids

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.publishing.removals import RemovalExchange

_PAUSE_WORKERS_S = 30.0
_POLL_S = 0.05


def forget(
    job: CoordinatorContext, exchange: RemovalExchange, ids: Mapping[str, U64], wait_s: float
) -> bool:
    """Save a deletion, and pass it on to other jobs. Raises NoStoreError, SpecError, JobBusyError or StoreError.

    Returns whether the shards and reachable replicas have completed it within `wait_s`.
    """
    exchange.require_durable("a permanent deletion")
    job.deletions.change(lambda deletions: deletions.with_ids(ids))
    job.fleet.request_heartbeat()
    exchange.share_deletion(ids)

    version = job.deletions.current.version
    deadline_s = job.clock.monotonic_s() + wait_s

    def is_incomplete() -> bool:
        pending = job.deletions.current.pending
        heartbeats = job.members.replica_heartbeats(HEARD_WITHIN_S)
        columns = pending.keys() & ids
        is_pending = any(is_among(ids[column], pending[column]).any() for column in columns)
        return is_pending or any(heartbeat.deletions_version < version for heartbeat in heartbeats)

    while is_incomplete():
        if job.clock.monotonic_s() >= deadline_s or job.lifecycle.stopped.wait(_POLL_S):
            return False
    return True


def purge(job: CoordinatorContext, checkpoints: Checkpoints, *, may_save: bool) -> None:
    """Remove the rows of the pending IDs. After an error or a change of leaders, they stay pending.

    1. Remove the IDs' own rows, except their histories. The other steps wait until the job `may_save` checkpoints.
    2. Pause the workers once, after which none has a record of these IDs in flight.
    3. Remove the IDs' crosses and pairs, and then their histories. Commit a checkpoint after each kind.
    4. Rewrite the store's recent examples and a saved model's original IDs, and save the last checkpoint's epoch with the IDs.

    Blocking checkpoints keeps a step apart from rollbacks and resharding.
    """
    pending = job.deletions.current.pending
    routing_version = job.leaders.routing_table.version
    with checkpoints.block_checkpoints():
        call_all_leaders(job, "forget", job.deletions.send_to)  # 1
    if not may_save:
        return

    with paused_workers(job, "forget", _PAUSE_WORKERS_S):  # 2
        pass

    rule = job.deletions.purge_rule
    items = call_all_leaders(job, "list items", lambda port: port.list_fids(rule.item_tables))
    counters = _table_counters(job)
    features = job.plan.examples.features
    described = job.layout.specs[0].features
    users = deleted_fids(features, pending)

    def read(table: str, fids: U64) -> list[F32]:
        return call_all_leaders(job, "forget", methodcaller("read_rows", table, fids))

    def list_fids(tables: Collection[str], slot: int) -> list[U64]:
        return call_all_leaders(job, "list IDs", methodcaller("list_fids", tables, slot))

    steps = [
        *combined_steps(features, pending, list_fids),
        *rule.steps(users, items, counters, read),
    ]
    # The leaders know only the job's current features, but a removed one keeps its rows until it is reset.
    of_removed_features = np.setdiff1d(stored_deleted_fids(described, pending), users)
    if len(of_removed_features):
        steps.insert(0, ([*counters], [of_removed_features]))

    # Each step names some tables, and the keys to remove from them. The last step has the histories.
    # They go last, because the rule reads them to find the users' pairs.
    for step_tables, chunks in steps:
        for keys in chunks:
            with checkpoints.block_checkpoints():  # 3
                call_all_leaders(job, "forget", methodcaller("remove", job.term, step_tables, keys))

        with checkpoints.block_checkpoints():
            if job.lifecycle.stopped.is_set():
                raise JobBusyError("forget: the job has stopped")
            if job.plan.store:
                epoch = checkpoints.commit_all().at.epoch
            else:
                epoch = checkpoints.seal(layers=Layers.SAVED)

            if job.leaders.routing_table.version != routing_version:
                return  # a new leader may still have the rows
            if step_tables == rule.history_tables:  # 4
                job.sample.save()
                if job.plan.store:
                    erase_saved_ids(job.store.require_store("forget").location, described, pending)
                job.deletions.change(methodcaller("with_ids", pending, purged_at=epoch))


def _table_counters(job: CoordinatorContext) -> dict[str, TableCounter]:
    """Return each table's counters, summed over the shards."""
    by_name: dict[str, list[TableCounter]] = defaultdict(list)
    for tables in call_all_leaders(job, "tables", lambda port: port.tables()):
        for table in tables:
            by_name[table.name].append(table)
    return {name: sum_records(TableCounter, parts) for name, parts in by_name.items()}
