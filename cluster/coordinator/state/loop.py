"""The history, the writer and the fencing token of a job of tables alone (docs/design/open-tables.md)."""

from __future__ import annotations

import math
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.loop import LoopFence
from trilith.ps.store.records.loop_history import LoopHistory, read_loop_history

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.loop import Position
    from trilith.ps.server.port import ShardPort

# A writer that sends no heartbeat for this long counts as gone.
SILENT_S = 10.0
# Each coordinator numbers its tokens from its term times this, so the tokens only rise.
_TOKENS_PER_TERM = 1 << 32


class LoopGate:
    """Decides which session may step the tables, and when. Thread-safe.

    history: The current history. It is saved before any process gets it.
    heard_s: The monotonic time of the writer's last heartbeat.
    """

    def __init__(
        self, store: CheckpointStore, clock: Clock, epoch: int, *, is_changed: bool
    ) -> None:
        """Continue the stored history if the checkpoint from which the job starts belongs to it. Raises StoreError.

        epoch: That checkpoint, or 0. is_changed: Whether it was converted, or chosen instead of the newest one.
        """
        self._store = store
        self._clock = clock
        # `_saving` is held while a history is written, and `_lock` only while attributes change.
        self._saving = threading.Lock()
        self._lock = threading.Lock()
        self._token = store.term * _TOKENS_PER_TERM
        self._holds = 0
        self.heard_s = clock.monotonic_s()

        self.history = LoopHistory(0)
        # A new history is always safe. It only makes a running loop resume from its mark.
        with suppress(FileMissingError, CorruptFileError):
            self.history = read_loop_history(store.location)
        if is_changed or not self.history.number or epoch < self.history.epoch:
            self.begin_history()

    @property
    def has_writer(self) -> bool:
        """Whether the history has a writer that may still be running."""
        is_heard = self._clock.monotonic_s() < self.heard_s + SILENT_S
        return self.history.writer is not None and is_heard

    @property
    def is_held(self) -> bool:
        """Whether the writer gets no fencing token at the moment."""
        return self._holds > 0

    def begin_history(self, origin: Position | None = None, writer: str | None = None) -> None:
        """End the current history, and so replace its writer. The shards learn this from send_to(). Raises StoreError."""
        with self._saving:
            # The time makes the number differ from those of other stores.
            number = max(self._clock.now_us(), self.history.number + 1)
            newest = self._store.newest
            history = LoopHistory(number, 0 if newest is None else newest.at.epoch, origin, writer)
            self._store.save_loop_history(history)
            with self._lock:
                self.history = history
                self._token += 1
                self.heard_s = self._clock.monotonic_s()

    def expect_writer(self) -> None:
        """Give a running writer time to find this coordinator, whose admin service has just started."""
        self.heard_s = self._clock.monotonic_s()

    def record_heartbeat(self, writer: str, *, is_leaving: bool = False) -> int | None:
        """Record a session's heartbeat. Return its fencing token, or None unless it may send steps now."""
        with self._lock:
            if writer != self.history.writer:
                return None
            self.heard_s = -math.inf if is_leaving else self._clock.monotonic_s()
            return None if self._holds else self._token

    def hold(self) -> None:
        """Issue a new fencing token, and keep it from the writer until release(). Holds are counted."""
        with self._lock:
            self._holds += 1
            self._token += 1

    def release(self) -> None:
        with self._lock:
            self._holds -= 1

    @contextmanager
    def held(self) -> Iterator[None]:
        self.hold()
        try:
            yield
        finally:
            self.release()

    def send_to(self, leader: ShardPort, least_step: int = 0) -> Position:
        """Give a shard's leader the current history and fencing token, and return its position."""
        with self._lock:
            fence = LoopFence(self._token, self.history.number)
        return leader.fence_loop(self._store.term, fence, least_step)
