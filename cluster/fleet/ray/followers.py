"""Track the CLI commands that are monitoring a cluster job, and whether each has received its final result."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock

# A command polls at least once a second. After this long without a poll, it counts as gone.
_GONE_S = 3.0
# The name of a caller that polls only once, and for which the end of the job does not wait.
ANONYMOUS = ""


class FollowerRegistry:
    """A registry of the CLI commands that poll a job for its status. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        # The time of each command's last poll. A command is removed when it acknowledges the job's end.
        self._seen_s: dict[str, float] = {}
        # The commands to which a response has reported the job's end.
        self._reported: set[str] = set()

    def record(self, follower: str, *, ended: bool) -> None:
        """Record a status poll. If the previous response reported the job's end, this poll acknowledges it."""
        if follower == ANONYMOUS:
            return
        with self._changed:
            if follower in self._reported:
                self._seen_s.pop(follower, None)
                self._changed.notify_all()
                return
            self._seen_s[follower] = self._clock.monotonic_s()
            if ended:
                self._reported.add(follower)

    def wait_all_notified(self, *, but: str) -> None:
        """Wait until every monitoring command except `but` has seen the job end, for at most _GONE_S."""
        with self._changed:
            self._changed.wait_for(lambda: self.all_notified(but=but), _GONE_S)

    def all_notified(self, *, but: str) -> bool:
        """Return whether every monitoring command except `but` has acknowledged the job's end, or is gone."""
        since_s = self._clock.monotonic_s() - _GONE_S
        with self._changed:
            return all(seen_s <= since_s for who, seen_s in self._seen_s.items() if who != but)
