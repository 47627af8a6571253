"""A thread that long-polls one shard for its next model update, and notifies the reader when it arrives."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import BlockGapError, ForeignBlockError, NotLeadingError, PsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Block, Cursor

logger = logging.getLogger(__name__)

# The long-poll timeout. An idle shard costs one call per interval.
WAIT_S = 5.0
_DELAYS = RetryDelays(first_s=0.02, max_s=0.5)
# A new leader is normally known within this many tries, about ten seconds.
_MOVED_TRIES = 25
# The pause after an empty response, so that a source that does not wait causes no busy loop.
_EMPTY_PAUSE_S = 0.01


class BlockPrefetcher:
    """A thread that prefetches one shard's model updates, one response ahead of the reader.

    read: The function that fetches updates, such as BlockSource.read.
    on_news: Called in this thread when updates are ready, or when the reader must handle an error.
    on_moved: Called when the polled process is no longer the shard's leader, so the new one must be found.

    The thread fetches the updates after `_end`, and then waits until take() has removed them. An error that requires a
    new snapshot is kept in their place, and take() raises it. The thread retries after any other error.
    """

    def __init__(
        self,
        shard: int,
        read: Callable[[Cursor, float], list[Block]],
        on_news: Callable[[], None],
        *,
        wait_s: float = WAIT_S,
        on_moved: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_moved = on_moved
        self._read = read
        self._on_news = on_news
        self._wait_s = wait_s

        # This condition guards the private attributes below. Only the thread writes `fault`, without the lock.
        self._changed = threading.Condition()
        self._stopped = False
        # Both cursors are None during a pause, and until the first one is known.
        self._begin: Cursor | None = None  # the cursor that the fetched blocks follow
        self._end: Cursor | None = None  # the cursor for the next fetch
        self._fetched: list[Block] = []
        self._fetch_error: PsError | None = None
        # The current error in fetching model updates, or None if fetching works.
        self.fault: str | None = None

        self._thread = threading.Thread(target=self._run_loop, name=f"watch-{shard}", daemon=True)

    def start(self, after: Cursor | None) -> None:
        """Start prefetching the updates after model version `after`, which is None if not yet known."""
        self._begin = self._end = after
        self._thread.start()

    def take(self, after: Cursor) -> list[Block]:
        """Return the prefetched model updates after version `after`, and continue prefetching.

        Raises BlockGapError or ForeignBlockError if the source cannot continue from that version.
        """
        with self._changed:
            # The reader is not where the prefetched blocks begin, so fetch again from its cursor.
            if after != self._begin:
                self._begin = self._end = after
                self._fetched = []
                self._fetch_error = None
            elif self._fetch_error is not None:
                raise self._fetch_error
            taken = self._fetched
            self._fetched = []
            self._begin = self._end
            self._changed.notify_all()
            return taken

    def pause(self) -> None:
        """Drop the prefetched model updates, and stop fetching until the next take()."""
        with self._changed:
            self._begin = self._end = None
            self._fetched = []
            self._fetch_error = None

    def stop(self) -> None:
        """Stop permanently, without waiting for an in-flight call. Its result is discarded."""
        with self._changed:
            self._stopped = True
            self._fetched = []
            self._changed.notify_all()

    def join(self, timeout_s: float) -> None:
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _should_fetch(self) -> bool:
        return self._end is not None and not self._fetched and self._fetch_error is None

    def _run_loop(self) -> None:
        failures = 0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._stopped or self._should_fetch())
                after = self._end
            if self._stopped or after is None:
                return

            try:
                blocks = self._read(after, self._wait_s)
            except (BlockGapError, ForeignBlockError) as error:
                failures = 0
                self.fault = None
                should_notify = self._store_blocks(after, blocks=[], gap_error=error)
            except NotLeadingError as error:
                failures += 1
                should_notify = False
                if failures > _MOVED_TRIES:
                    self._record_fault(error, failures)
                self._on_moved()
                self._sleep_unless_stopped(_DELAYS.delay_after(failures))
            except Exception as error:  # noqa: BLE001  # the thread must survive any error of its source
                failures += 1
                should_notify = False
                self._record_fault(error, failures)
                self._sleep_unless_stopped(_DELAYS.delay_after(failures))
            else:
                failures = 0
                self.fault = None
                should_notify = self._store_blocks(after, blocks, gap_error=None)
                if not blocks:
                    self._sleep_unless_stopped(_EMPTY_PAUSE_S)

            if should_notify:
                self._on_news()

    def _store_blocks(self, after: Cursor, blocks: list[Block], gap_error: PsError | None) -> bool:
        """Keep fetched updates if the reader still needs them. Return whether to notify the reader."""
        with self._changed:
            # take() or pause() may have moved the cursor during the fetch.
            if self._stopped or after != self._end:
                return False
            self._fetched = blocks
            self._fetch_error = gap_error
            if blocks:
                self._end = blocks[-1].cursor
            return bool(blocks) or gap_error is not None

    def _record_fault(self, error: Exception, failures: int) -> None:
        """Set `fault`. Log every unexpected error, but a PsError only if it is the first failure in a row."""
        if self._stopped:
            return
        fault = f"{type(error).__name__}: {error}"
        if not isinstance(error, PsError):
            logger.error("failed to poll a shard for new blocks", exc_info=error)
        elif failures == 1:
            logger.info("%s", fault)
        self.fault = fault

    def _sleep_unless_stopped(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._stopped, seconds)
