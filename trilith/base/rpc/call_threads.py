"""The thread pool of a gRPC server, which limits the number of calls that run at once.

Python threads that compete for the GIL slow each other: 64 clients got 25 % less throughput from 64 threads
than from 4. The most recently used thread is reused first. A call that waits for a slow client is "detached",
which means that it no longer counts toward the limit.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

# The attribute that marks a handler whose calls run outside the concurrency limit.
ASIDE = "runs_aside"
# How long an idle thread waits for a call before it exits.
_IDLE_S = 10.0


def use_dedicated_threads[Handler](handler: Handler) -> Handler:
    """Mark a slow handler, so that its calls get their own threads and do not delay other calls."""
    setattr(handler, ASIDE, True)
    return handler


class ScheduledCall:
    """A gRPC call in the thread pool. It also serves as the call's future.

    is_counted: Whether the call counts toward gRPC's limit on concurrent calls. It does until it is detached or ends,
        and gRPC is told at that moment that the call is done.
    is_busy: Whether the call is in the pool's count of active calls. It is from its start until it is detached. A call
        that was detached before its start is therefore busy, but not counted.
    """

    __slots__ = ("_lock", "_when_done", "is_busy", "is_counted", "work")

    def __init__(self, lock: threading.Lock, work: Callable[[], Any] | None = None) -> None:
        """Create a call whose state is protected by the pool's `lock`."""
        self.work = work
        self.is_counted = True
        self.is_busy = False
        self._lock = lock
        self._when_done: Callable[[ScheduledCall], object] | None = None

    def add_done_callback(self, when_done: Callable[[ScheduledCall], object]) -> None:
        """Set the callback that runs when the call completes. Only one callback is supported."""
        with self._lock:
            if self.is_counted:
                self._when_done = when_done
                return
        when_done(self)

    def notify_done(self) -> None:
        """Notify gRPC of completion. Call this once, without the lock, after is_counted becomes False."""
        if self._when_done is not None:
            self._when_done(self)

    def run(self) -> None:
        """Run the work and drop the reference to it."""
        work = self.work
        self.work = None
        try:
            if work is not None:
                work()
        except Exception:
            logger.exception("a gRPC call failed outside its handler")


class _Worker:
    """An idle thread. Its `wake` lock stays held until it is given a call."""

    __slots__ = ("job", "wake")

    def __init__(self) -> None:
        self.job: ScheduledCall | None = None
        self.wake = threading.Lock()
        self.wake.acquire()


class CallThreadPool:
    """A thread-safe pool that runs calls in submission order.

    pressed: An event that is set while calls wait for a thread.
    """

    def __init__(self, threads: int, most: int, name: str) -> None:
        """Create a pool that runs `threads` active calls at once, on at most `most` threads in total.

        Each call that waits for a slow client raises the limit by one, so that stalled clients are detected
        quickly.
        """
        self._threads = threads
        self._most = most
        self._name = name
        self._lock = threading.Lock()
        self._queue: deque[ScheduledCall] = deque()
        self._idle_workers: list[_Worker] = []
        # Every running call is in one of these counts: the first if it `is_busy`, and otherwise the second.
        self._busy_count = 0
        self._detached_count = 0
        self._current = threading.local()
        self.pressed = threading.Event()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> ScheduledCall:
        """Run a call as soon as a thread is available."""
        job = self.create_call(partial(fn, *args, **kwargs))
        self.schedule(job)
        return job

    def create_call(self, work: Callable[[], Any] | None = None) -> ScheduledCall:
        """Create an unscheduled call, to be passed to schedule() once its work is set."""
        return ScheduledCall(self._lock, work)

    def schedule(self, job: ScheduledCall) -> None:
        """Run a prepared call as soon as a thread is available."""
        with self._lock:
            self._queue.append(job)
            self._start_queued_calls()

    @property
    def waiting_count(self) -> int:
        """The number of calls waiting for a thread."""
        return len(self._queue)

    @property
    def current_call(self) -> ScheduledCall:
        """The call that runs in this thread."""
        job: ScheduledCall = self._current.job
        return job

    def detach(self, job: ScheduledCall) -> None:
        """Exclude a call, such as one that waits for a slow client, from the concurrency limits."""
        with self._lock:
            if not job.is_counted:
                return
            job.is_counted = False
            if job.is_busy:
                job.is_busy = False
                self._busy_count -= 1
                self._detached_count += 1
                self._start_queued_calls()
        job.notify_done()

    def shutdown(self) -> None:
        """Stop the idle threads. The other threads exit after the server ends their calls."""
        with self._lock:
            idle = self._idle_workers
            self._idle_workers = []
        for worker in idle:
            worker.wake.release()

    def _can_start_call(self) -> bool:
        running_count = self._busy_count + self._detached_count
        busy_limit = self._threads + self._detached_count
        return running_count < self._most and self._busy_count < busy_limit

    def _start_queued_calls(self) -> None:
        """Start as many queued calls as the limits allow. The caller holds the lock."""
        while self._queue and self._can_start_call():
            job = self._dequeue_call()
            if self._idle_workers:
                worker = self._idle_workers.pop()
                worker.job = job
                worker.wake.release()
            else:
                threading.Thread(
                    target=self._run_worker, args=(job,), name=self._name, daemon=True
                ).start()
        if self._queue:
            self.pressed.set()
        else:
            self.pressed.clear()

    def _dequeue_call(self) -> ScheduledCall:
        """Dequeue the oldest call and count it as active. The caller holds the lock."""
        job = self._queue.popleft()
        job.is_busy = True
        self._busy_count += 1
        return job

    def _run_worker(self, first: ScheduledCall) -> None:
        worker = _Worker()
        job: ScheduledCall | None = first
        while job is not None:
            self._current.job = job
            job.run()
            job = self._wait_for_next_call(job, worker)

    def _wait_for_next_call(self, job: ScheduledCall, worker: _Worker) -> ScheduledCall | None:
        """Finish a call and wait for the next one. Return None if the thread should exit."""
        # End the call. Then take the next one from the queue, or else list this thread as idle.
        following = None
        with self._lock:
            was_counted = job.is_counted
            job.is_counted = False
            if job.is_busy:
                self._busy_count -= 1
            else:
                self._detached_count -= 1

            if self._queue and self._can_start_call():
                following = self._dequeue_call()
                if not self._queue:
                    self.pressed.clear()
            else:
                worker.job = None
                self._idle_workers.append(worker)

        # detach() has already notified gRPC of a call that is not counted.
        if was_counted:
            job.notify_done()
        if following is not None:
            return following

        # The thread that removes this one from `_idle_workers` releases `wake`.
        if not worker.wake.acquire(timeout=_IDLE_S):
            with self._lock:
                if worker in self._idle_workers:
                    self._idle_workers.remove(worker)
                    return None
            worker.wake.acquire()  # a call was assigned just as the wait timed out
        return worker.job  # None if shutdown() has woken the thread


class ExecutorAdapter(ThreadPoolExecutor):
    """An adapter from CallThreadPool to the standard executor interface that gRPC's public API expects."""

    def __init__(self, threads: CallThreadPool) -> None:
        super().__init__(1)
        self._call_threads = threads

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule a call. The future's result is always None."""
        future = Future[Any]()
        job = self._call_threads.submit(fn, *args, **kwargs)
        job.add_done_callback(lambda _: future.set_result(None))
        return future
