"""Handle short calls directly in gRPC's accepting thread whenever it is idle (docs/design/rpc.md#intake).

Handing a call to another thread and reacquiring the GIL costs a quarter of a small prediction. See lr_vs_bare
in benchmarks.predict.
"""

from __future__ import annotations

from collections import defaultdict, deque
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreadPool, ScheduledCall

# A call is brief if its request fits MOST_BYTES and the last PROVEN calls each took under BRIEF_S.
MOST_BYTES = 64 << 10
PROVEN, BRIEF_S = 16, 0.01
# Longer queues go to worker threads, so that the accepting thread keeps seeing the backlog.
MOST_WAITING = 16


class FastCallStreak:
    """The number of consecutive calls that each took under BRIEF_S. The calls compute one at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._calls = 0
        self._ended_s = float("-inf")

    @property
    def is_reliably_brief(self) -> bool:
        return self._calls >= PROVEN

    def record(self, began_s: float) -> None:
        """Count a call that has just ended, without the time that it waited for the previous one."""
        began_s = max(began_s, self._ended_s)
        self._ended_s = self._clock.monotonic_s()
        self._calls = self._calls + 1 if self._ended_s - began_s < BRIEF_S else 0


class FastCallDispatcher:
    """A dispatcher that runs each call either in the accepting thread or in a worker thread."""

    def __init__(
        self, threads: CallThreadPool, clock: Clock, never_waits: Callable[[str, bytes], bool]
    ) -> None:
        """Create the dispatcher. `never_waits(method, body)` returns whether a call can run without blocking."""
        self._threads = threads
        self._clock = clock
        self._never_waits = never_waits
        self._waiting: deque[tuple[ScheduledCall, FastCallStreak]] = deque()
        # Each method has its own, so that fast predictions do not vouch for slow recommendations.
        self._streaks = defaultdict[str, FastCallStreak](partial(FastCallStreak, clock))

    def __len__(self) -> int:
        """Return the number of calls queued for the accepting thread. Other threads may call this."""
        return len(self._waiting)

    def schedule(self, job: ScheduledCall, method: str, body: bytes) -> None:
        """Schedule a call whose request has arrived."""
        if job.work is not None and len(body) <= MOST_BYTES and self._never_waits(method, body):
            streak = self._streaks[method]
            job.work = partial(self._run_timed, job.work, streak)
            job.is_brief = streak.is_reliably_brief
            if job.is_brief and len(self._waiting) < MOST_WAITING:
                self._waiting.append((job, streak))
                return
        self._offload_waiting_calls()
        self._threads.schedule(job)

    def process_one(self) -> None:
        """Run the oldest queued call in this thread, or pass all queued calls to the worker threads."""
        # Under steady load, the threads would never become idle while they keep getting the calls.
        if not (self._waiting[0][1].is_reliably_brief and self._threads.all_calls_brief):
            self._offload_waiting_calls()
            return
        job = self._waiting.popleft()[0]
        job.run()
        self._threads.detach(job)

    def _offload_waiting_calls(self) -> None:
        while self._waiting:
            self._threads.schedule(self._waiting.popleft()[0])

    def _run_timed(self, work: Callable[[], Any], streak: FastCallStreak) -> None:
        began_s = self._clock.monotonic_s()
        work()
        streak.record(began_s)
