"""A group-commit queue, in which one waiting thread performs the queued work of several threads at once.

As in LevelDB's writer queue, only the threads whose work is done and the next leader are woken.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class _QueuedWork[T]:
    """One thread's queued work. `woken` is released when it is done or this thread must run the queue."""

    __slots__ = ("has_left", "is_done", "woken", "work")

    def __init__(self, work: T) -> None:
        self.work = work
        self.woken = threading.Lock()
        self.woken.acquire()
        self.is_done = False
        self.has_left = False  # whether a signal interrupted the thread's wait


class GroupCommitQueue[T]:
    """A queue that runs the work of several threads in arrival order, on one of them at a time.

    gather: Returns how many of the first waiting items to process together, which must be at least one.
    do: Processes a group. It must not raise, except when the thread is interrupted.
    """

    def __init__(
        self, gather: Callable[[Sequence[T]], int], do: Callable[[Sequence[T]], None]
    ) -> None:
        self._gather = gather
        self._do = do
        self._lock = threading.Lock()
        # The first entry is the leader, which is doing the work or has been woken to do it.
        self._waiting: deque[_QueuedWork[T]] = deque()

    def submit(self, work: T) -> None:
        """Queue work, and return once this or another thread has done it."""
        entry = _QueuedWork(work)
        with self._lock:
            self._waiting.append(entry)
            is_leader = self._waiting[0] is entry

        if not is_leader:
            try:
                entry.woken.acquire()
            except BaseException:  # a signal
                with self._lock:
                    entry.has_left = True
                    if self._waiting and self._waiting[0] is entry:
                        # This thread has just become the leader, so it passes that role on.
                        self._wake_done_and_next(done=0)
                raise

        if not entry.is_done:
            self._run_next_group()

    def _run_next_group(self) -> None:
        with self._lock:
            count = self._gather([entry.work for entry in self._waiting])
            group = [self._waiting[i] for i in range(count)]
        try:
            self._do([entry.work for entry in group])
        finally:
            with self._lock:
                self._wake_done_and_next(count)

    def _wake_done_and_next(self, done: int) -> None:
        """Wake the first `done` threads, whose work is finished, and the next thread to run the queue."""
        for _ in range(done):
            entry = self._waiting.popleft()
            entry.is_done = True
            entry.woken.release()

        while self._waiting and self._waiting[0].has_left:
            self._waiting.popleft()
        if self._waiting:
            self._waiting[0].woken.release()
