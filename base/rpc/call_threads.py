"""The threads of a gRPC server: few for calls that work, and more for calls that only wait for their clients.

Few, because Python threads that want to run at once cost each other time: 64 callers got a quarter less from 64
threads than from 4. The thread used last is used next. A call that is detached counts no longer: another one may
begin in its stead.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

_Handler = TypeVar("_Handler")

# The attribute of a handler whose calls run beside all others.
ASIDE = "runs_aside"
# How long a thread waits for a call before it ends.
_IDLE_S = 10.0


def aside(handler: _Handler) -> _Handler:
    """Mark a handler whose calls take long: they have threads of their own, and no other call waits for them."""
    setattr(handler, ASIDE, True)
    return handler


class Job:
    """A call, and what gRPC takes for the future of it: gRPC counts a call until it is told that it is done.

    is_counted: whether gRPC counts it. is_busy: whether it has one of the threads for calls that work.
    """

    __slots__ = ("_lock", "_when_done", "is_busy", "is_counted", "work")

    def __init__(self, lock: threading.Lock, work: Callable[[], Any] | None = None) -> None:
        """lock: of its threads, under which the rest changes."""
        self.work = work
        self.is_counted = True
        self.is_busy = False
        self._lock = lock
        self._when_done: Callable[[Job], object] | None = None

    def add_done_callback(self, when_done: Callable[[Job], object]) -> None:
        """See concurrent.futures.Future, which takes a tenth of the time of a small call. Once for each job."""
        with self._lock:
            if self.is_counted:
                self._when_done = when_done
                return
        when_done(self)

    def tell(self) -> None:
        """Tell gRPC that it is done. Called once, after is_counted has become false, without the lock."""
        if self._when_done is not None:
            self._when_done(self)

    def run(self) -> None:
        """Do the work, and keep nothing of it."""
        work, self.work = self.work, None
        try:
            if work is not None:
                work()
        except Exception:
            logger.exception("a call failed outside its handler")


class _Worker:
    """A thread that waits for a job. wake: held while there is none."""

    __slots__ = ("job", "wake")

    def __init__(self) -> None:
        self.job: Job | None = None
        self.wake = threading.Lock()
        self.wake.acquire()


class CallThreads:
    """Runs calls in the order submitted. For any thread.

    pressed: set while calls wait for a thread.
    """

    def __init__(self, threads: int, most: int, name: str) -> None:
        """threads: calls at once, of those that are not detached; with n detached up to n more, so that many that
        only wait are found soon. most: threads in all.
        """
        self._threads = threads
        self._most = most
        self._name = name
        self._lock = threading.Lock()
        self._queue: deque[Job] = deque()
        self._idle: list[_Worker] = []
        self._busy = 0
        self._detached = 0
        self._current = threading.local()
        self.pressed = threading.Event()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Job:
        """Run a call as soon as there is a thread for it."""
        job = self.new_job(partial(fn, *args, **kwargs))
        self.begin(job)
        return job

    def new_job(self, work: Callable[[], Any] | None = None) -> Job:
        """A job that begin() takes once it has its work."""
        return Job(self._lock, work)

    def begin(self, job: Job) -> None:
        """Run a job as soon as there is a thread for it."""
        with self._lock:
            self._queue.append(job)
            self._begin_more()

    @property
    def waiting(self) -> int:
        """How many calls wait for a thread."""
        return len(self._queue)

    @property
    def are_idle(self) -> bool:
        """Whether no call works, or waits for a thread."""
        return not self._busy and not self._queue

    @property
    def current(self) -> Job:
        """The call that runs in this thread."""
        job: Job = self._current.job
        return job

    def detach(self, job: Job) -> None:
        """Count a call no longer: it waits for its client. Idempotent; the job may have no thread yet."""
        with self._lock:
            if not job.is_counted:
                return
            job.is_counted = False
            if job.is_busy:
                job.is_busy = False
                self._busy -= 1
                self._detached += 1
                self._begin_more()
        job.tell()

    def shutdown(self) -> None:
        """End idle threads. The others end with their calls, which the server ends."""
        with self._lock:
            idle, self._idle = self._idle, []
        for worker in idle:
            worker.wake.release()

    def _may_begin(self) -> bool:
        is_room = self._busy + self._detached < self._most
        return is_room and self._busy < self._threads + self._detached

    def _begin_more(self) -> None:
        """Give waiting calls to threads, as many as may run. The lock is held."""
        while self._queue and self._may_begin():
            job = self._take_next()
            if self._idle:
                worker = self._idle.pop()
                worker.job = job
                worker.wake.release()
            else:
                threading.Thread(
                    target=self._run, args=(job,), name=self._name, daemon=True
                ).start()
        if self._queue:
            self.pressed.set()
        else:
            self.pressed.clear()

    def _take_next(self) -> Job:
        """The call that has waited longest, with a thread of those that work. The lock is held."""
        job = self._queue.popleft()
        job.is_busy = True
        self._busy += 1
        return job

    def _run(self, first: Job) -> None:
        worker = _Worker()
        job: Job | None = first
        while job is not None:
            self._current.job = job
            job.run()
            job = self._next(job, worker)

    def _next(self, job: Job, worker: _Worker) -> Job | None:
        """The next call for a thread that has finished one; None: the thread ends."""
        following = None
        with self._lock:
            is_counted, job.is_counted = job.is_counted, False
            if job.is_busy:
                self._busy -= 1
            else:
                self._detached -= 1
            if self._queue and self._may_begin():
                following = self._take_next()
                if not self._queue:
                    self.pressed.clear()
            else:
                worker.job = None
                self._idle.append(worker)
        if is_counted:
            job.tell()
        if following is not None:
            return following
        if not worker.wake.acquire(timeout=_IDLE_S):
            with self._lock:
                if worker in self._idle:
                    self._idle.remove(worker)
                    return None
            worker.wake.acquire()  # it was given a call just now
        return worker.job


class PublicPool(ThreadPoolExecutor):
    """CallThreads as gRPC's documentation asks for a pool: an executor of the standard library, with its futures."""

    def __init__(self, threads: CallThreads) -> None:
        super().__init__(1)
        self._runs_in = threads

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """But the result stays None."""
        future = Future[Any]()
        job = self._runs_in.submit(fn, *args, **kwargs)
        job.add_done_callback(lambda _: future.set_result(None))
        return future
