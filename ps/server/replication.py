"""Keep a standby shard up to date by applying its leader's model updates in a background thread."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base.allocator import trim_heap
from trilith.base.errors import BlockGapError, ForeignBlockError, JobBusyError, PsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.net.feed_source import BlockSource
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.server.standby_bootstrap import StandbyBootstrap

logger = logging.getLogger(__name__)

# The long-poll timeout for new blocks.
_POLL_S = 10.0
# The retry delay after an error or after repeated failed restarts.
_RETRY_S = 0.5
_ATTEMPTS_AT_ONCE = 2


class Replication:
    """A thread that applies a leader's updates to a standby shard, and rebuilds the standby if it missed any.

    A snapshot from the leader includes unpublished changes, which serving replicas would never get if the
    standby were promoted. Such a standby is therefore used only after the leader publishes its next update.

    held: The shard to continue with, or None to build a new one.
    replaces: Whether the server holds a shard that may still be promoted. If so, a new shard is installed
        only after it is known to match the leader.
    install: Installs a new shard or drops the old one, and returns False if it is no longer wanted.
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
        self._begun: ConcurrentShard | None = None  # not installed yet
        self._begun_amid_epoch = False
        self._replaces = replaces
        self._connect = connect
        self._bootstrap = bootstrap
        self._install = install
        self._feed: BlockSource | None = None
        self._feeding = threading.Lock()
        self._ended = threading.Event()
        self._attempts = 0  # since blocks were last read without a gap
        self._thread = threading.Thread(target=self._run, name=f"follow-{name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def goes_on(self) -> bool:
        return not self._ended.is_set()

    def end(self) -> None:
        """Stop replicating after the block that is being applied, if any. This does not block."""
        self._ended.set()
        self._hang_up()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to exit after end(). Return False on timeout."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while self.goes_on:
            try:
                self._step(self._connected())
                self.last_error = None
            except Exception as error:
                self._hang_up()
                if self._ended.is_set():
                    return
                self.last_error = str(error)
                if isinstance(error, PsError):
                    logger.warning(
                        "the standby cannot replicate its leader and will retry: %s", error
                    )
                else:
                    logger.exception("the standby cannot replicate its leader and will retry")
                self._ended.wait(_RETRY_S)

    def _step(self, feed: BlockSource) -> None:
        held = self._begun or self._held
        if held is None:
            self._begin(feed)
            return
        try:
            is_to_fit = held is self._begun and not self._begun_amid_epoch
            blocks = feed.read(held.uncommitted.end, 0.0 if is_to_fit else _POLL_S)
            for block in blocks:
                held.follow(block, lambda: self.goes_on)
        except (BlockGapError, ForeignBlockError) as error:
            logger.info("rebuilding the standby: %s", error)
            self._begun = self._held = None
            return
        self._attempts = 0
        if held is self._begun:
            if blocks or not self._begun_amid_epoch:
                self._take(held)
        elif held.uncommitted.crowded():
            self._thin_out(held)

    def _thin_out(self, held: ConcurrentShard) -> None:
        """Free memory by dropping the model updates that are already in a checkpoint and merging the rest."""
        try:
            saved = self._bootstrap.saved()
        except PsError as error:
            logger.warning("cannot read the newest checkpoint to drop saved blocks: %s", error)
        else:
            if saved is not None:
                held.uncommitted.forget(saved)
        held.merge_unsaved()

    def _begin(self, feed: BlockSource) -> None:
        """Rebuild the standby from the checkpoint store, falling back to a snapshot from the leader."""
        if self._attempts >= _ATTEMPTS_AT_ONCE:
            self._ended.wait(_RETRY_S)
        if self._ended.is_set():
            return
        held = None
        if self._attempts % 2 == 0:
            try:
                held = self._bootstrap.from_store(lambda: self._take(None))
            except PsError as error:
                logger.info(
                    "cannot start the standby from the store, using the leader's base snapshot: %s",
                    error,
                )
        self._attempts += 1
        self._begun_amid_epoch = held is None
        if held is None:
            held = self._bootstrap.from_base(feed.base())
        trim_heap()  # release the memory used for loading
        if self._replaces or self._begun_amid_epoch:
            self._begun = held
        else:
            self._take(held)

    def _take(self, held: ConcurrentShard | None) -> None:
        self._begun = None
        if self._install(self, held):
            self._held, self._replaces = held, held is not None

    def _connected(self) -> BlockSource:
        with self._feeding:
            if self._ended.is_set():
                raise JobBusyError(
                    "the standby cannot connect to the shard's leader because replication has been "
                    "stopped"
                )
            if self._feed is None:
                self._feed = self._connect()
            return self._feed

    def _hang_up(self) -> None:
        with self._feeding:
            feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()
