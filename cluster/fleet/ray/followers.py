"""The commands that follow a job on a cluster, and whether each knows that it has ended."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.clock import Clock

# A command looks four times a second; one that has not for so long is gone.
_GONE_S = 2.0


class Followers:
    """Safe to use from several threads."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._seen_s: dict[str, float] = {}
        self._told: set[str] = set()

    def note(self, follower: str, *, ended: bool) -> None:
        """Somebody looks. ended: the answer says that the job has ended; who looks again has read that."""
        with self._changed:
            if follower in self._told:
                self._seen_s.pop(follower, None)
                self._changed.notify_all()
                return
            self._seen_s[follower] = self._clock.monotonic_s()
            if ended:
                self._told.add(follower)

    def wait_told(self, *, but: str) -> None:
        """Wait until all who follow know that the job has ended, but for one; or are gone."""
        with self._changed:
            self._changed.wait_for(lambda: self.are_told(but=but), _GONE_S)

    def are_told(self, *, but: str) -> bool:
        """Whether all who follow know that the job has ended, but for one; or are gone."""
        since_s = self._clock.monotonic_s() - _GONE_S
        with self._changed:
            return all(seen_s <= since_s for who, seen_s in self._seen_s.items() if who != but)
