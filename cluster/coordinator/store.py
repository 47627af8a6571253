"""The coordinator's store, which is a CheckpointStore or a stand-in for jobs without checkpoints."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NoStoreError
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.block.block import Cursor
from trilith.ps.store.serving_record import ServingRecord

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import StoreStatus
    from trilith.ps.store.manifest import Manifest, ShardChain


class NoStore:
    """The stand-in for a CheckpointStore, with the same methods. It issues fencing tokens from a counter."""

    term = 1
    newest: Manifest | None = None

    def __init__(self) -> None:
        self._drawing = threading.Lock()
        self.generation = 1

    def draw(self) -> int:
        with self._drawing:
            self.generation += 1
            return self.generation

    def check(self) -> None:
        """Do nothing, because no other coordinator can take over."""

    def announce(self, admin: str) -> None:
        """Do nothing, because there is no store to publish the address in."""

    def begin(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        pass

    def latest(self) -> Manifest | None:
        return None

    def saved(self, shard: int) -> Cursor:
        del shard
        return Cursor(0, 0)

    def status(self) -> StoreStatus | None:
        return None

    def checkpoints(self, requested: str) -> CheckpointStore:
        raise NoStoreError(requested)

    def serving(self) -> ServingRecord:
        return ServingRecord()

    def keep_serving(self, record: ServingRecord) -> None:
        del record
        raise NoStoreError("serving several models")

    def close(self) -> None:
        pass


JobStore = CheckpointStore | NoStore
