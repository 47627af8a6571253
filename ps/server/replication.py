"""Following: a thread that keeps a standby current from its leader's blocks."""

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

# One question to the leader lasts so long where it has nothing new.
_POLL_S = 10.0
# After an error, or having begun anew to no avail, it is asked again so much later.
_RETRY_S = 0.5
_ATTEMPTS_AT_ONCE = 2


class Replication:
    """Keeps a standby current from one leader's blocks, from start() to end(). Where they do not fit, it makes a
    new shard beside the present one.

    A base also has what its leader has learned since its last epoch, which is in no block yet. A standby
    that led on from there would never hand that to its readers. So a shard made from a base is installed
    only after the next block, which has those changes again.

    held: the shard to go on with; None: make a new one. replaces: whether the shard server holds a shard, which
    may still be asked to lead, and may be further on: then a new one is installed only once it is seen to fit the
    leader. install: puts a new shard in its place; False where it is not wanted any more.
    """

    def __init__(
        self,
        name: str,
        held: ConcurrentShard | None,
        connect: Callable[[], BlockSource],
        bootstrap: StandbyBootstrap,
        install: Callable[[Replication, ConcurrentShard], bool],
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
        """Apply nothing any more, from now on but for a block that is being applied. Returns at once."""
        self._ended.set()
        self._hang_up()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread, after end(); False where it is still at something."""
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
                    logger.warning("cannot follow, for now: %s", error)
                else:
                    logger.exception("cannot follow, for now")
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
            logger.info("begins anew: %s", error)
            self._begin(feed)
            return
        self._attempts = 0
        if held is self._begun:
            if blocks or not self._begun_amid_epoch:
                self._take(held)
        elif held.uncommitted.crowded():
            self._thin_out(held)

    def _thin_out(self, held: ConcurrentShard) -> None:
        """Drop what the store has before blocks are merged between which it may stand."""
        try:
            saved = self._bootstrap.saved()
        except PsError as error:
            logger.warning("cannot see what is saved, for now: %s", error)
        else:
            if saved is not None:
                held.uncommitted.forget(saved)
        held.thin_out()

    def _begin(self, feed: BlockSource) -> None:
        """Anew: from the store, and from a base of the leader where that cannot be or did not help."""
        if self._attempts >= _ATTEMPTS_AT_ONCE:
            self._ended.wait(_RETRY_S)
        if self._ended.is_set():
            return
        held = None
        if self._attempts % 2 == 0:
            try:
                held = self._bootstrap.from_store()
            except PsError as error:
                logger.info("begins with a base of the leader: %s", error)
        self._attempts += 1
        self._begun_amid_epoch = held is None
        if held is None:
            held = self._bootstrap.from_base(feed.base())
        trim_heap()  # of what reading the shard took
        if self._replaces or self._begun_amid_epoch:
            self._begun = held
        else:
            self._take(held)

    def _take(self, held: ConcurrentShard) -> None:
        self._begun = None
        if self._install(self, held):
            self._held, self._replaces = held, True

    def _connected(self) -> BlockSource:
        with self._feeding:
            if self._ended.is_set():
                raise JobBusyError("it is followed no more")
            if self._feed is None:
                self._feed = self._connect()
            return self._feed

    def _hang_up(self) -> None:
        with self._feeding:
            feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()
