"""Replication from the store of another job: its checkpoints, a moment after each is made."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, PsError
from trilith.ps.block.block import Cursor
from trilith.serving.replica.follower import Follower, RetryDelays
from trilith.serving.replica.shard_set import owner_of

if TYPE_CHECKING:
    from trilith.ps.block.block import Block
    from trilith.ps.net.feed_store import StoredBlocks
    from trilith.serving.replica.replica import Replica

logger = logging.getLogger(__name__)

# How often the store is asked for a newer checkpoint.
_POLL_S = 1.0
_DELAYS = RetryDelays(first_s=0.5, max_s=10.0)


class StoreReplication:
    """Keeps a replica current from a store that another job writes. Reads only, and needs no lease.

    stored: blocks of the replica's model, without the optimizer's state.
    """

    def __init__(self, replica: Replica, stored: StoredBlocks, *, poll_s: float = _POLL_S) -> None:
        self._replica = replica
        self._stored = stored
        self._poll_s = poll_s
        self._follower = Follower(replica, _StoreFeed(replica, stored))
        self._stopped = threading.Event()
        self._fault: str | None = None
        self._thread = threading.Thread(target=self._run, name="store-follower", daemon=True)

    @property
    def fault(self) -> str | None:
        """Why the last try failed; None: it did not."""
        return self._fault

    def start(self) -> None:
        """Start the thread, which catches up at once."""
        self._thread.start()

    def stop(self, timeout_s: float = 10.0) -> None:
        """Stop after the present block. The replica can still be read."""
        self._stopped.set()
        self._follower.stop()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def catch_up(self) -> None:
        """Apply all that the store has now. Raises PsError.

        Another number of shards is loaded beside the present one, and replaces it once it is whole.
        """
        shards = self._stored.shards()
        if shards is None:
            raise NoCheckpointError(
                "its store has no checkpoint of this model: the job has made none yet, or has learned other features since; "
                "if so, remove the model and add it again"
            )
        if shards != self._replica.shards:
            feed = _StoreFeed(self._replica, self._stored, shards)
            self._replica.reshard(map(feed.base, range(shards)), owner_of(shards))
        self._follower.catch_up()

    def _run(self) -> None:
        failures = 0
        while not self._stopped.is_set():
            try:
                self.catch_up()
            except Exception as error:
                failures += 1
                if not isinstance(error, PsError):
                    logger.exception("a model cannot be followed; will retry")
                self._fault = str(error) if isinstance(error, PsError) else repr(error)
                self._stopped.wait(_DELAYS.after(failures))
            else:
                failures, self._fault = 0, None
                self._stopped.wait(self._poll_s)


class _StoreFeed:
    """See serving.replica.follower.BlockFeed. shards: of the set that is read; None: as many as the replica has."""

    def __init__(self, replica: Replica, stored: StoredBlocks, shards: int | None = None) -> None:
        self._replica = replica
        self._stored = stored
        self._shards = shards

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        """Where the store does not lead on from there, but is newer: its base."""
        at = Cursor(after_epoch, generation)
        blocks = self._stored.read(shard, self._replica.shards, at)
        if blocks:
            return blocks
        base = self._stored.base(shard, self._replica.shards, beyond=at)
        return [] if base is None else [base]

    def base(self, shard: int) -> Block:
        """Raises NoCheckpointError."""
        found = self._stored.base(shard, self._shards or self._replica.shards)
        if found is None:
            raise NoCheckpointError(f"its store has no whole checkpoint of shard {shard} now")
        return found
