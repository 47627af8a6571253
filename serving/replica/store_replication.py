"""Replication from another job's checkpoint store, shortly after each checkpoint is written."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import ForeignBlockError, NoCheckpointError, PsError
from trilith.ps.block.block import Cursor
from trilith.ps.store.inventory import age_sort_key
from trilith.ps.store.lineage import StoreReplacedError
from trilith.serving.replica.follower import Follower

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ps.block.block import Block
    from trilith.ps.net.stored_blocks import StoredBlocks
    from trilith.ps.store.lifecycle.held_model import StoreHold
    from trilith.serving.replica.replica import Replica

logger = logging.getLogger(__name__)

# How often the store is polled for a newer checkpoint.
_POLL_S = 1.0
_DELAYS = RetryDelays(first_s=0.5, max_s=10.0)


class StoreReplication:
    """Keeps a replica up to date from another job's checkpoint store, without writing to the store.

    stored: A reader of the model's snapshots and incremental updates in that store.
    read_hold: Returns the hold of that job's own guard, if it has one. Raises StoreError.
    """

    def __init__(
        self,
        replica: Replica,
        stored: StoredBlocks,
        *,
        read_hold: Callable[[], StoreHold | None] = lambda: None,
    ) -> None:
        self._replica = replica
        self._stored = stored
        self._read_hold = read_hold
        self._follower = Follower(replica, _StoreReceiver(replica, stored))
        self._stopped = threading.Event()
        # The error of the last attempt, or None if it succeeded.
        self.fault: str | None = None
        # Whether the store has been replaced, which ends the updates for good.
        self.is_replaced = False
        # Whether publishing is on, and otherwise the checkpoint to serve. Another thread replaces the pair.
        self._desired_state: tuple[bool, Cursor | None] = True, None
        self._thread = threading.Thread(target=self._run_loop, name="store-follower", daemon=True)

    def start(self) -> None:
        """Start the replication thread, which catches up immediately."""
        self._thread.start()

    def stop(self, timeout_s: float = 10.0) -> None:
        """Stop after the current model update. The replica remains readable."""
        self._stopped.set()
        self._follower.stop()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def set_publishing(self, *, publishing: bool, checkpoint: Cursor | None) -> None:
        """Resume updates, or stop them and serve `checkpoint` if one is given. Does not block."""
        self._desired_state = publishing, checkpoint

    def catch_up(self) -> None:
        """Apply everything that the store currently has, unless publishing has stopped. Raises PsError.

        If the shard count has changed, the new set replaces the old one shard by shard.
        """
        replica = self._replica
        publishing, checkpoint = self._state_to_serve()
        replica.is_held = not publishing
        if not publishing:
            if checkpoint is not None and checkpoint != replica.held_at:
                replica.held_at = None
                replica.reshard(
                    replica.verify_snapshots(partial(self._stored.snapshots_at, checkpoint))
                )
                replica.held_at = checkpoint
            return

        replica.held_at = None
        shards = self._stored.shard_count()
        if shards is None:
            raise NoCheckpointError(
                "the store has no checkpoint of this model. Either the job has not written one yet, or "
                "its features have changed; in that case, remove the model and add it again"
            )

        if not replica.has_shard_count(shards):
            self._load_all_shards(shards)
        applied_count = self._follower.catch_up()
        if not replica.is_holding_back_layers:
            return

        # If a file is damaged, the store falls back to an older checkpoint, which some shards have already passed.
        if not applied_count and not replica.ready:
            self._load_all_shards(shards)
        if self._is_at_one_checkpoint():
            replica.serve_checkpoint_layers()
        elif not applied_count and replica.is_holding_back_layers:
            raise NoCheckpointError(
                "the shards were read from different checkpoints, so their layers are not served; "
                "check the store for damaged files"
            )

    def _state_to_serve(self) -> tuple[bool, Cursor | None]:
        """Return the desired state, restricted by any hold of the job that trains the model. Raises StoreError."""
        publishing, checkpoint = self._desired_state
        hold = self._read_hold()
        if hold is None:
            return publishing, checkpoint
        checkpoints = [at for at in (checkpoint, hold.last_good) if at is not None]
        return False, min(checkpoints, key=age_sort_key, default=None)

    def _load_all_shards(self, shards: int) -> None:
        """Replace all shards with their newest snapshots, which may come from different checkpoints."""
        replica = self._replica
        stored = _StoreReceiver(replica, self._stored, shards)
        bases = replica.verify_snapshots(lambda: list(map(stored.base, range(shards))))
        for loaded in replica.load(bases, replica.store_factories):
            replica.switch(loaded)

    def _is_at_one_checkpoint(self) -> bool:
        """Return whether every shard of the replica has exactly its version in the store's newest checkpoint."""
        shards = self._replica.shard_count
        versions = self._replica.version().shards

        def is_stored_beyond(shard: int, epoch: int, generation: int) -> bool:
            # This reads only the manifest, because the snapshot's pieces are lazy.
            return self._stored.base(shard, shards, beyond=Cursor(epoch, generation)) is not None

        # A checkpoint may be committed between any two calls. In this order, that can only make the result False.
        is_none_ahead = all(is_stored_beyond(v.shard, v.epoch - 1, v.generation) for v in versions)
        is_any_behind = any(is_stored_beyond(v.shard, v.epoch, v.generation) for v in versions)
        has_all_shards = len(versions) == self._stored.shard_count()
        return is_none_ahead and not is_any_behind and has_all_shards

    def _run_loop(self) -> None:
        failures = 0
        while not self._stopped.is_set():
            try:
                self.catch_up()
            except StoreReplacedError as error:
                self.fault = (
                    f"{error}; the previous weights are served until its new model has loaded"
                )
                self.is_replaced = True
                return
            except Exception as error:
                failures += 1
                if not isinstance(error, PsError):
                    logger.exception("cannot update a model from its store; will retry")
                self.fault = str(error) if isinstance(error, PsError) else repr(error)
                self._stopped.wait(_DELAYS.delay_after(failures))
            else:
                failures = 0
                self.fault = None
                self._stopped.wait(_POLL_S)


class _StoreReceiver:
    """A source of model updates that reads a checkpoint store. `shards` defaults to the replica's count."""

    def __init__(self, replica: Replica, stored: StoredBlocks, shards: int | None = None) -> None:
        self._replica = replica
        self._stored = stored
        self._shards = shards

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        """Return a shard's next model updates. Raises ForeignBlockError if only a newer snapshot is stored."""
        cursor = Cursor(after_epoch, generation)
        blocks = self._stored.read(shard, self._replica.shard_count, cursor)
        if not blocks:
            newer_base = self._stored.base(shard, self._replica.shard_count, beyond=cursor)
            if newer_base is not None:  # the error makes the follower load it
                raise ForeignBlockError(
                    f"shard {shard}: no stored update follows version {after_epoch}"
                )
        return blocks

    def base(self, shard: int) -> Iterator[Block]:
        """Return the shard's newest base snapshot. Raises NoCheckpointError if there is none."""
        pieces = self._stored.base(shard, self._shards or self._replica.shard_count)
        if pieces is None:
            raise NoCheckpointError(f"the store has no complete checkpoint of shard {shard}")
        return pieces
