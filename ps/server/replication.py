"""Keep a standby shard up to date by applying its leader's model updates in a background thread."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base.allocator import trim_heap
from trilith.base.errors import BlockGapError, ForeignBlockError, JobBusyError, PsError
from trilith.ps.block.log import block_bytes
from trilith.ps.block.merge import merge_blocks

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Block
    from trilith.ps.net.block_source import BlockSource
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.server.standby_bootstrap import StandbyBootstrap

logger = logging.getLogger(__name__)

# The long-poll timeout for new blocks.
_POLL_S = 10.0
# The retry delay after an error or after repeated failed restarts.
_RETRY_S = 0.5
# This many rebuilds in a row start without that delay. The first tries the store, and the second skips it.
_ATTEMPTS_AT_ONCE = 2
# Updates that wait for their layers are merged at this number, so that a frequent row takes memory only once.
_MOST_WAITING = 32
# After receiving this much, a standby looks up the newest checkpoint, and frees the updates that it includes.
_TRIM_AFTER_BYTES = 64 << 20


class Replication:
    """A thread that applies a leader's updates to a standby shard, and rebuilds the standby if it missed any.

    A snapshot from the leader includes unpublished changes, which serving replicas would never get if the
    standby were promoted. Such a standby is therefore used only after the leader publishes its next update.
    Updates without layers wait for the next one with layers, so the standby's layers always match its offsets.

    held: The shard to continue with, or None to build a new one.
    replaces: Whether the server holds a shard that may still be promoted. If so, a new shard is installed
        only after it is known to match the leader.
    install: Makes the server hold a new shard, or none. It returns False if this replication has been stopped.

    A rebuilt shard is *pending* until it is installed. That happens:
    - at once, if it came from the store and the server holds no other shard;
    - after a successful read from the leader, if it came from the store and replaces another shard;
    - after it has applied an update, if it came from a snapshot of the leader.

    Only the thread changes the state, apart from `_ended`, and from `_source`, which has its own lock.
    """

    def __init__(
        self,
        name: str,
        held: ConcurrentShard | None,
        connect: Callable[[], BlockSource],
        bootstrap: StandbyBootstrap,
        install: Callable[[Replication, ConcurrentShard | None], bool],
        *,
        replaces: bool,
    ) -> None:
        self.last_error: str | None = None
        self._held = held
        self._pending_shard: ConcurrentShard | None = None  # not installed yet
        # The blocks received since the last one with layers (large dense variables). They are not applied yet.
        self._waiting: list[Block] = []
        # Whether the standby was built from a snapshot of the leader, and not from the store.
        self._started_mid_epoch = False
        self._replaces = replaces
        self._connect = connect
        self._bootstrap = bootstrap
        self._install = install
        self._source: BlockSource | None = None
        self._source_lock = threading.Lock()
        self._ended = threading.Event()
        self._attempts = 0  # the rebuilds since blocks were last read without a gap
        # Whether the server's shard was loaded from a checkpoint, and no read has continued from it yet.
        self._holds_only_checkpoint = False
        self._untrimmed_bytes = 0  # received since the last _trim_uncommitted()
        self._thread = threading.Thread(target=self._run_loop, name=f"follow-{name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def is_active(self) -> bool:
        return not self._ended.is_set()

    @property
    def waiting_epoch(self) -> int:
        """The newest model version that has arrived but waits for its layers, or 0."""
        return max((block.epoch for block in self._waiting), default=0)

    def request_stop(self) -> None:
        """Stop replicating after the block that is being applied, if any. This does not block."""
        self._ended.set()
        self._disconnect()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to exit after request_stop(). Return False on timeout."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run_loop(self) -> None:
        while self.is_active:
            try:
                self._replicate_once(self._ensure_connected())
                self.last_error = None
            except Exception as error:
                self._disconnect()
                if self._ended.is_set():
                    return
                self.last_error = str(error) or type(error).__name__  # a MemoryError has no text
                if isinstance(error, PsError):
                    logger.warning(
                        "the standby cannot replicate its leader and will retry: %s", error
                    )
                else:
                    logger.exception("the standby cannot replicate its leader and will retry")
                self._ended.wait(_RETRY_S)

    def _replicate_once(self, source: BlockSource) -> None:
        """Build the standby if there is none. Otherwise read the leader's next updates, and apply them."""
        standby = self._pending_shard or self._held
        if standby is None:
            self._rebuild_standby(source)
            return

        has_applied = False
        try:
            # A restored shard is installed as soon as a read shows that it matches the leader, so do not wait.
            is_probe = standby is self._pending_shard and not self._started_mid_epoch
            after = self._waiting[-1].cursor if self._waiting else standby.uncommitted.newest_cursor
            for block in source.read(after, 0.0 if is_probe else _POLL_S):
                self._waiting.append(block)
                self._untrimmed_bytes += block_bytes(block)
                if not block.lacks_layers:
                    blocks = self._waiting
                    self._waiting = []
                    standby.apply_leader_block(merge_blocks(blocks), still=lambda: self.is_active)
                    has_applied = True
                elif len(self._waiting) >= _MOST_WAITING:
                    self._waiting = [merge_blocks(self._waiting)]
        except (BlockGapError, ForeignBlockError) as error:
            logger.info("rebuilding the standby: %s", error)
            self._pending_shard = self._held = None
            self._waiting = []
            return

        self._attempts = 0
        self._holds_only_checkpoint = False
        # The read succeeded, so a pending shard matches the leader. One built from a snapshot also needs one update.
        if standby is self._pending_shard:
            if has_applied or not self._started_mid_epoch:
                self._install_standby(standby)
        elif self._untrimmed_bytes >= _TRIM_AFTER_BYTES or standby.uncommitted.needs_merge():
            self._trim_uncommitted(standby)

    def _trim_uncommitted(self, held: ConcurrentShard) -> None:
        """Free memory by dropping the model updates that are already in a checkpoint and merging the rest."""
        self._untrimmed_bytes = 0
        try:
            saved = self._bootstrap.saved_cursor()
        except PsError as error:
            logger.warning("cannot read the newest checkpoint to drop saved blocks: %s", error)
        else:
            if saved is not None:
                held.uncommitted.drop_through(saved)
        held.merge_unsaved_blocks()

    def _rebuild_standby(self, source: BlockSource) -> None:
        """Rebuild the standby from the checkpoint store, falling back to a snapshot from the leader."""
        if self._attempts >= _ATTEMPTS_AT_ONCE:
            self._ended.wait(_RETRY_S)
        if self._ended.is_set():
            return

        standby = None
        # Every other attempt skips the store, because the leader may be unable to continue from its checkpoint.
        if self._attempts % 2 == 0:
            try:
                # Before it loads a checkpoint, the bootstrap has the server drop its old shard, to free the memory.
                standby = self._bootstrap.from_store(lambda: self._install_standby(None))
            except PsError as error:
                logger.info(
                    "cannot start the standby from the store, using the leader's base snapshot: %s",
                    error,
                )

        self._attempts += 1
        self._started_mid_epoch = standby is None
        if standby is None:
            # The store can supply that shard again, and the process has no memory for two copies.
            if self._holds_only_checkpoint:
                self._install_standby(None)
            standby = self._bootstrap.from_leader_snapshot(source.base())
        trim_heap()  # release the memory used for loading

        if self._replaces or self._started_mid_epoch:
            self._pending_shard = standby
        else:
            self._install_standby(standby)
            # Without a checkpoint, the shard is empty.
            self._holds_only_checkpoint = standby.uncommitted.saved_cursor.epoch > 0

    def _install_standby(self, held: ConcurrentShard | None) -> None:
        """Make the server hold this shard, or drop its shard if `held` is None."""
        self._pending_shard = None
        self._holds_only_checkpoint = False
        if self._install(self, held):
            self._held = held
            self._replaces = held is not None

    def _ensure_connected(self) -> BlockSource:
        with self._source_lock:
            if self._ended.is_set():
                raise JobBusyError(
                    "the standby cannot connect to the shard's leader because replication has been "
                    "stopped"
                )
            if self._source is None:
                self._source = self._connect()
            return self._source

    def _disconnect(self) -> None:
        with self._source_lock:
            source = self._source
            self._source = None
        if source is not None:
            source.close()
