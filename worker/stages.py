"""Where a worker's time goes: seconds by stage, from a clock that is passed in."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, get_args

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock

# read: waiting for the stream. pull, push: waiting for shards, and handing them what is sent.
# wait: for orders, for shards that are being replaced, or held.
Stage = Literal["read", "pull", "compute", "push", "wait"]


class Stages:
    """The stages of one learning thread; written by it, read by any. at: what it is at now."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.at: Stage = "wait"
        self._seconds: dict[str, float] = dict.fromkeys(get_args(Stage), 0.0)
        self._moved_s = clock.monotonic_s()

    @contextmanager
    def spent_on(self, stage: Stage) -> Iterator[None]:
        """What happens within is this stage's, however it ends."""
        began_s = self.clock.monotonic_s()
        self.at = stage
        try:
            yield
        finally:
            self._seconds[stage] += self.clock.monotonic_s() - began_s

    def add(self, stage: Stage, seconds: float) -> None:
        self._seconds[stage] += seconds

    def moved(self, at_s: float | None = None) -> None:
        """Something was learned, or there was nothing to learn. at_s: when; None: now."""
        self._moved_s = max(self._moved_s, self.clock.monotonic_s() if at_s is None else at_s)

    @property
    def stalled_s(self) -> float:
        """For how long nothing was learned though there was something to learn."""
        return max(0.0, self.clock.monotonic_s() - self._moved_s)

    @property
    def seconds(self) -> dict[str, float]:
        """Spent so far, by stage: a copy."""
        return dict(self._seconds)
