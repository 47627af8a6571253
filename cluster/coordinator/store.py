"""The coordinator's interface to a checkpoint store, and a stand-in for jobs without one."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import NoStoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.serving_record import ServingRecord

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import StoreStatus
    from trilith.ps.store.manifest import Manifest, ShardChain


class JobStore(Protocol):
    """The coordinator's interface for checkpoints and fencing tokens (generations). Thread-safe.

    `term` is this coordinator's first fencing token, which lets shard servers reject older coordinators.
    """

    @property
    def term(self) -> int: ...

    @property
    def generation(self) -> int:
        """The most recently issued fencing token."""
        ...

    def draw(self) -> int:
        """Issue a new, globally unique fencing token. Raises FencedError, StoreUnavailableError."""
        ...

    def check(self) -> None:
        """Renew the checkpoint store lock. Raises FencedError if another coordinator has taken over."""
        ...

    def announce(self, admin: str) -> None:
        """Publish the address of the job's admin service."""
        ...

    def begin(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        """Prepare to write checkpoints that build on `manifest`. `chains` lists its files for each shard."""
        ...

    @property
    def newest(self) -> Manifest | None:
        """The checkpoint from which the job would resume, or None."""
        ...

    def latest(self) -> Manifest | None:
        """Return the newest checkpoint's manifest, updated to use any files that compaction has merged."""
        ...

    def saved(self, shard: int) -> Cursor:
        """Return the newest model version of a shard that is saved in the store."""
        ...

    def status(self) -> StoreStatus | None:
        """Return the store's status without blocking, or None if the job has no store."""
        ...

    def checkpoints(self, requested: str) -> CheckpointStore:
        """Return the checkpoint store. If the job has none, raise NoStoreError naming the action `requested`."""
        ...

    def serving(self) -> ServingRecord:
        """Read the record of the models that the job serves. Raises StoreError."""
        ...

    def keep_serving(self, record: ServingRecord) -> None:
        """Write the record of the served models. Raises NoStoreError, FencedError, StoreUnavailableError."""
        ...

    def close(self) -> None:
        """Release the store. Idempotent."""
        ...


class NoStore:
    """The JobStore of a job without checkpoints. It issues fencing tokens from an in-memory counter."""

    term = 1
    newest: Manifest | None = None

    def __init__(self) -> None:
        self._drawing = threading.Lock()
        self._generation = 1

    @property
    def generation(self) -> int:
        return self._generation

    def draw(self) -> int:
        with self._drawing:
            self._generation += 1
            return self._generation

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
