"""Brief calls are answered by the thread that takes calls in, whenever it has nothing else to do (ADR 0068).

To hand a call to another thread and get the interpreter's lock back costs a quarter of a small prediction. Benchmark:
benchmarks.predict, lr_vs_bare.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreads, Job

# A call may be brief if its request is no larger, and so many before it took no longer.
MOST_BYTES = 64 << 10
PROVEN, BRIEF_S = 16, 0.01
# More calls than these are a queue, which is for threads: calls must be taken in meanwhile, or nobody sees it grow.
MOST_WAITING = 16


class BriefCalls:
    """Chooses who answers a call. For the thread that takes calls in; others may ask how many wait."""

    def __init__(
        self, threads: CallThreads, clock: Clock, never_waits: Callable[[str], bool]
    ) -> None:
        """never_waits: whether the handler of a method only computes, at present: it waits for no network and no disk."""
        self._threads = threads
        self._clock = clock
        self._never_waits = never_waits
        self._waiting: deque[Job] = deque()
        self._brief_in_a_row = 0

    def __len__(self) -> int:
        """How many calls wait for this thread."""
        return len(self._waiting)

    def begin(self, job: Job, method: str, size_bytes: int) -> None:
        """Have a call answered whose request has arrived."""
        if job.work is not None and size_bytes <= MOST_BYTES and self._never_waits(method):
            job.work = partial(self._timed, job.work)
            if self._brief_in_a_row >= PROVEN and len(self._waiting) < MOST_WAITING:
                self._waiting.append(job)
                return
        self._hand_over()
        self._threads.begin(job)

    def answer_one(self) -> None:
        """Answer the call that has waited longest; threads do, where they are at work: it would wait for them."""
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
        """In any thread. A count that is lost between two of them costs one call more in a thread."""
        began_s = self._clock.monotonic_s()
        work()
        is_brief = self._clock.monotonic_s() - began_s < BRIEF_S
        self._brief_in_a_row = self._brief_in_a_row + 1 if is_brief else 0
