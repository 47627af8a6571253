"""First-in, first-out locks."""

from __future__ import annotations

import threading
from collections import deque


class FairLock:
    """A non-reentrant lock that threads acquire in the order in which they requested it.

    A standard lock usually goes back to the thread that has just released it. A thread that copies millions
    of rows in small pieces, relocking for each piece, would then starve all others.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiters: deque[threading.Lock] = deque()
        self._is_held = False

    def locked(self) -> bool:
        """Return whether a thread holds the lock."""
        return self._is_held

    def acquire(self, timeout_s: float | None = None) -> bool:
        """Acquire the lock. Return False after timeout_s, or wait indefinitely if that is None."""
        with self._lock:
            if not self._is_held:
                self._is_held = True
                return True
            # This thread blocks on a lock of its own, which release() unlocks to hand over.
            waiter = threading.Lock()
            waiter.acquire()
            self._waiters.append(waiter)

        if waiter.acquire(timeout=-1 if timeout_s is None else timeout_s):
            return True
        with self._lock:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
                return False
            return True  # the lock was granted just as the wait timed out

    def release(self, *_exception: object) -> None:
        """Release the lock to the longest-waiting thread."""
        with self._lock:
            if self._waiters:
                # `_is_held` stays True, so no newcomer can take the lock before the waiter wakes.
                self._waiters.popleft().release()
            else:
                self._is_held = False

    # These aliases save two calls, which would take as long as locking does.
    __enter__ = acquire
    __exit__ = release


class TwoStageLock:
    """A lock for work in two stages, so that one thread's first stage overlaps another's second.

    A thread acquires `second` only while it holds `first`. Entering the whole lock excludes both stages.
    """

    def __init__(self) -> None:
        self.first = FairLock()
        self.second = FairLock()

    def __enter__(self) -> None:
        self.first.acquire()
        # Wait for a running second stage. No other can start, because that needs `first`.
        if self.second.locked():
            self.second.acquire()
            self.second.release()

    def __exit__(self, *_: object) -> None:
        self.first.release()
