"""The coordinator's store, which is a CheckpointStore or a stand-in for jobs without checkpoints."""

from __future__ import annotations

import secrets
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import NoStoreError
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.block.block import Cursor
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.store.records.serving_record import ServingRecord
from trilith.ps.store.removals.skips import NO_SKIPS, SkipHistory
from trilith.ps.withdrawals import Withdrawals

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.deletions import Deletions
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import StoreStatus
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.ps.store.records.partition_names import PartitionNames


class NoStore:
    """The stand-in for a CheckpointStore, with the same methods. It issues fencing tokens from a counter."""

    term = 1
    newest: Manifest | None = None
    since_write_s = float("inf")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.generation = 1
        self.admin_secret = secrets.token_hex(16)

    def next_generation(self) -> int:
        with self._lock:
            self.generation += 1
            return self.generation

    def renew_lease(self) -> None:
        """Do nothing, because no other coordinator can take over."""

    def publish_admin_address(self, admin: str) -> None:
        """Do nothing, because there is no store to publish the address in."""

    def record_write(self, ago_s: float) -> None:
        """Do nothing, because no checkpoint can stall."""

    def start_writer(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        pass

    def latest_manifest(self) -> Manifest | None:
        return None

    def saved_cursor(self, shard: int) -> Cursor:
        del shard
        return Cursor(0, 0)

    def status(self) -> StoreStatus | None:
        return None

    def require_store(self, requested: str) -> CheckpointStore:
        raise NoStoreError(requested)

    def read_deletions(self) -> Deletions:
        return NO_DELETIONS

    def save_deletions(self, deletions: Deletions) -> Deletions:
        return replace(deletions, version=deletions.version + 1)

    def read_skip_history(self) -> SkipHistory:
        return NO_SKIPS

    def save_skip_history(self, history: SkipHistory) -> SkipHistory:
        return history

    def read_serving_record(self) -> ServingRecord:
        return ServingRecord()

    def save_serving_record(self, record: ServingRecord) -> None:
        del record
        raise NoStoreError("serving several models")

    def save_partition_names(self, names: PartitionNames) -> None:
        """Do nothing, because no run will resume."""

    def read_withdrawals(self) -> Withdrawals:
        return Withdrawals()

    def save_withdrawals(self, withdrawals: Withdrawals) -> Withdrawals:
        """Save nothing, so that the withdrawals last as long as the model."""
        return withdrawals

    def close(self) -> None:
        pass


JobStore = CheckpointStore | NoStore
