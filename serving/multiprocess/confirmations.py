"""Report a replica's state only once all of its serving processes have applied it."""

from __future__ import annotations

import threading
from collections import deque

# A process that confirms nothing for this many polls is about to be replaced. A later state stands in for a dropped one.
_MOST_PENDING = 256


class Confirmations[T]:
    """Keeps each state until the poll that followed it is confirmed, however late that happens. Thread-safe."""

    def __init__(self, initial: T) -> None:
        self._lock = threading.Lock()
        self._confirmed = initial
        self._pending: deque[tuple[int, T]] = deque(maxlen=_MOST_PENDING)

    def update(self, state: T, *, poll: int, confirmed_poll: int) -> T:
        """Record a state that was read before `poll` began, and return the newest confirmed state."""
        with self._lock:
            self._pending.append((poll, state))
            while self._pending and self._pending[0][0] <= confirmed_poll:
                _, self._confirmed = self._pending.popleft()
            return self._confirmed
