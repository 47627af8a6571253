"""Switch a replica to a new shard count or a checkpoint, while the old shards keep serving."""

from __future__ import annotations

import logging
import threading
import traceback
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import PsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.ps.net.receiver import LeaderReceiver
    from trilith.serving.replica.shard_set import ShardSet

logger = logging.getLogger(__name__)

# The leaders of a new shard set start one after another. A failing store is retried less often.
_FROM_LEADERS = RetryDelays(first_s=0.2, max_s=0.2)
_FROM_STORE = RetryDelays(first_s=0.2, max_s=5.0)


class Changeover:
    """A background thread that loads a new set of shards, retrying until it succeeds.

    receiver: The leaders that `load` reads, or None for a checkpoint.
    load: Yields the growing set after each shard that it has loaded.
    take_over: Starts serving the shards of such a set. If either function raises, loading starts again.
    """

    def __init__(
        self,
        receiver: LeaderReceiver | None,
        load: Callable[[], Iterable[ShardSet]],
        take_over: Callable[[Changeover, ShardSet], None],
    ) -> None:
        self.receiver = receiver
        self._load = load
        self._take_over = take_over
        self._cancelled = threading.Event()
        # The error of the last failed attempt, or None if no attempt has failed.
        self.fault: str | None = None
        self._thread = threading.Thread(
            target=self._load_with_retries, name="changeover", daemon=True
        )

    def start(self) -> None:
        self._thread.start()

    def cancel(self) -> None:
        """Cancel loading without waiting. Shards that are already served stay until another changeover."""
        self._cancelled.set()
        if self.receiver is not None:
            self.receiver.close(timeout_s=0.0)

    def _load_with_retries(self) -> None:
        delays = _FROM_STORE if self.receiver is None else _FROM_LEADERS
        failures = 0
        while not self._cancelled.is_set():
            try:
                for shards in self._load():
                    self._take_over(self, shards)
                    if self._cancelled.is_set():
                        break
            except Exception as error:  # noqa: BLE001  # keep serving the current set
                self._record_failure(error)
                traceback.clear_frames(error.__traceback__)  # frees a half-loaded shard
                failures += 1
                self._cancelled.wait(delays.delay_after(failures))
            else:
                return

    def _record_failure(self, error: Exception) -> None:
        if self._cancelled.is_set():
            return
        is_first = self.fault is None
        self.fault = f"{type(error).__name__}: {error}"
        target = "the held checkpoint"
        if self.receiver is not None:
            target = f"{self.receiver.routing_table.shard_count} shard(s)"
        if not isinstance(error, PsError):
            logger.error("cannot switch to %s yet; will retry", target, exc_info=error)
        elif is_first:
            logger.warning("cannot switch to %s yet; will retry: %s", target, error)
