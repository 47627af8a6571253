"""A first-in, first-out lock."""

from __future__ import annotations

import threading
from collections import deque


class FairLock:
    """A non-reentrant lock that threads acquire in the order in which they requested it.

    A standard lock usually goes back to the thread that has just released it. A thread that copies millions
    of rows in small pieces, relocking for each piece, would then starve all others.
    """

    def __init__(self) -> None:
        self._changing = threading.Lock()
        self._waiting: deque[threading.Lock] = deque()
        self._held = False

    def acquire(self, timeout_s: float | None = None) -> bool:
        """Acquire the lock. Return False after timeout_s, or wait indefinitely if that is None."""
        with self._changing:
            if not self._held:
                self._held = True
                return True
            turn = threading.Lock()
            turn.acquire()
            self._waiting.append(turn)
        if turn.acquire(timeout=-1 if timeout_s is None else timeout_s):
            return True
        with self._changing:
            if turn in self._waiting:
                self._waiting.remove(turn)
                return False
            return True  # the lock was granted just as the wait timed out

    def release(self) -> None:
        """Release the lock to the longest-waiting thread."""
        with self._changing:
            if self._waiting:
                self._waiting.popleft().release()
            else:
                self._held = False

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()
