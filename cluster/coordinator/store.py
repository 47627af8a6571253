"""What a coordinator needs of a store of checkpoints, and the store of a job that keeps none."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import NoStoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.serving_record import ServingRecord

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.status import StoreStatus
    from trilith.ps.store.manifest import Manifest, ShardChain


class JobStore(Protocol):
    """Generations, and the newest checkpoint of a job. Safe to use from several threads.

    term: the first generation, by which shard servers know this coordinator from those before and after.
    """

    @property
    def term(self) -> int: ...

    @property
    def generation(self) -> int:
        """The newest drawn."""
        ...

    def draw(self) -> int:
        """A generation nobody has had and nobody else will. Raises FencedError, StoreUnavailableError."""
        ...

    def check(self) -> None:
        """Raise FencedError where another coordinator has taken over; keeps the lease fresh."""
        ...

    def announce(self, admin: str) -> None:
        """Say where the job's admin service listens."""
        ...

    def begin(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        """Go on from these chains. manifest: the checkpoint they are of, whole."""
        ...

    @property
    def newest(self) -> Manifest | None:
        """The newest checkpoint, as the job goes on from it; None: there is none."""
        ...

    def latest(self) -> Manifest | None:
        """The newest checkpoint by its newest chains: compaction may have shortened them since."""
        ...

    def saved(self, shard: int) -> Cursor:
        """Where the store has a shard."""
        ...

    def status(self) -> StoreStatus | None:
        """How saving stands; None: the job keeps nothing. Never waits for the store."""
        ...

    def checkpoints(self, asked: str) -> CheckpointStore:
        """The store itself, for what only a store can do. Raises NoStoreError, which says what was asked."""
        ...

    def serving(self) -> ServingRecord:
        """Which models the job's servers answer with. Raises StoreError."""
        ...

    def keep_serving(self, record: ServingRecord) -> None:
        """Replace that record. Raises NoStoreError, FencedError, StoreUnavailableError."""
        ...

    def close(self) -> None:
        """Give the store up; again: no effect."""
        ...


class NoStore:
    """The JobStore of a job that keeps nothing: its fencing tokens are a counter."""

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
        """Nobody else can take over."""

    def announce(self, admin: str) -> None:
        """Nobody looks for the job here."""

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

    def checkpoints(self, asked: str) -> CheckpointStore:
        raise NoStoreError(asked)

    def serving(self) -> ServingRecord:
        return ServingRecord()

    def keep_serving(self, record: ServingRecord) -> None:
        del record
        raise NoStoreError("serving several models")

    def close(self) -> None:
        pass
