"""Handle short calls directly in gRPC's accepting thread whenever it is idle (ADR 0068).

Handing a call to another thread and reacquiring the GIL costs a quarter of a small prediction. See lr_vs_bare
in benchmarks.predict.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreads, ScheduledCall

# A call is brief if its request fits MOST_BYTES and the last PROVEN calls each took under BRIEF_S.
MOST_BYTES = 64 << 10
PROVEN, BRIEF_S = 16, 0.01
# Longer queues go to worker threads, so that the accepting thread keeps seeing the backlog.
MOST_WAITING = 16


class BriefCalls:
    """A dispatcher that runs each call either in the accepting thread or in a worker thread."""

    def __init__(
        self, threads: CallThreads, clock: Clock, never_waits: Callable[[str], bool]
    ) -> None:
        """Create the dispatcher. `never_waits(method)` returns whether that method can run without blocking."""
        self._threads = threads
        self._clock = clock
        self._never_waits = never_waits
        self._waiting: deque[ScheduledCall] = deque()
        self._brief_in_a_row = 0

    def __len__(self) -> int:
        """Return the number of calls queued for the accepting thread. Other threads may call this."""
        return len(self._waiting)

    def begin(self, job: ScheduledCall, method: str, size_bytes: int) -> None:
        """Schedule a call whose request has arrived."""
        if job.work is not None and size_bytes <= MOST_BYTES and self._never_waits(method):
            job.work = partial(self._timed, job.work)
            if self._brief_in_a_row >= PROVEN and len(self._waiting) < MOST_WAITING:
                self._waiting.append(job)
                return
        self._hand_over()
        self._threads.begin(job)

    def respond_one(self) -> None:
        """Run the oldest queued call in this thread, or pass all queued calls to the worker threads."""
        if self._brief_in_a_row < PROVEN or not self._threads.are_idle:
            self._hand_over()
            return
        job = self._waiting.popleft()
        job.run()
        self._threads.detach(job)

    def _hand_over(self) -> None:
        while self._waiting:
            self._threads.begin(self._waiting.popleft())

    def _timed(self, work: Callable[[], Any]) -> None:
        """Run a call, and update the count of consecutive calls that finished within BRIEF_S."""
        began_s = self._clock.monotonic_s()
        work()
        is_brief = self._clock.monotonic_s() - began_s < BRIEF_S
        self._brief_in_a_row = self._brief_in_a_row + 1 if is_brief else 0
