"""A job's list of deleted IDs. Changes are saved before any process gets them."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.model.deleted_ids import find_purge_rule, own_row_keys
from trilith.ps.deletions import NO_DELETIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.state.store import JobStore
    from trilith.model.features import FeatureSpec
    from trilith.ps.deletions import Deletions
    from trilith.ps.server.port import ShardPort

_LOCK_S = 10.0


class DeletionList:
    """The deleted IDs of a job. Thread-safe. Changes raise JobBusyError or StoreError."""

    def __init__(self, store: JobStore, features: FeatureSpec, tables: Collection[str]) -> None:
        self._store = store
        self._features = features
        self.purge_rule = find_purge_rule(tables)
        self._lock = threading.Lock()
        self.current = NO_DELETIONS
        # A write that fails may still take effect, so its version is not used again.
        self._failed_writes = 0

    def change(self, update: Callable[[Deletions], Deletions]) -> None:
        """Save the result of `update`, unless the list stays empty.

        An update must not remove IDs, because a deletion is permanent. So an empty result means that nothing changed.
        """
        if not self._lock.acquire(timeout=_LOCK_S):
            raise JobBusyError("the store is too slow to save the list of deleted IDs; try again")
        try:
            changed = update(self.current)
            if changed.ids:
                # The store adds 1 to this version. The write counts as failed until it returns.
                changed = replace(changed, version=changed.version + self._failed_writes)
                self._failed_writes += 1
                self.current = self._store.save_deletions(changed)
                self._failed_writes = 0
        finally:
            self._lock.release()

    def prepare_return_to(self, epoch: int) -> None:
        """Mark the IDs that a checkpoint may hold as pending. Call this before the job returns to it."""
        self.change(lambda deletions: deletions.as_of(epoch))

    def mark_absent(self, ids: Mapping[str, U64]) -> None:
        """Record that a new model has never had rows of these IDs, which spares the search for their pairs."""
        self.change(lambda deletions: deletions.with_ids(ids, purged_at=1))

    def send_to(self, leader: ShardPort) -> None:
        """Make a shard's leader remove the deleted IDs' own rows, now and before each later model version.

        An ID's own rows are those whose keys follow from that ID alone, such as its embedding. The leader spares
        the users' histories. A later purge reads them to find the rows of (user, item) pairs, and
        then removes them too (PurgeRule.steps).
        """
        if ids := self.current.ids:
            keys = own_row_keys(self._features, ids)
            leader.forget(self._store.term, keys, self.purge_rule.history_tables)
