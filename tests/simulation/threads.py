"""The parts of `threading` and `concurrent.futures` that the product uses, implemented on the simulation's scheduler.

tests.simulation.environment puts this module in the place of `threading`.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, Self

from tests.simulation.scheduler import describe
from trilith.base.errors import PsError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from tests.simulation.scheduler import Scheduler, Task

# The scheduler of the running simulation is the only item.
ACTIVE: list[Scheduler] = []


class WaitQueue:
    """Tasks that wait for something. It has no lock, so several processes can share it."""

    def __init__(self) -> None:
        self._scheduler = ACTIVE[0]
        self._tasks: list[Task] = []

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for wake_all(). Returns False after a timeout."""
        task = self._scheduler.current
        self._tasks.append(task)
        try:
            return self._scheduler.wait(timeout_s)
        finally:
            if task in self._tasks:
                self._tasks.remove(task)

    def wait_for(self, holds: Callable[[], Any], timeout_s: float | None) -> bool:
        """Wait until a condition holds. Returns False after a timeout."""
        scheduler = self._scheduler
        by_s = None if timeout_s is None else scheduler.now_s + timeout_s
        while not holds():
            if by_s is not None and scheduler.now_s >= by_s:
                return False
            self.wait(None if by_s is None else by_s - scheduler.now_s)
        return True

    def wake_all(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            self._scheduler.wake(task)


class Lock(WaitQueue):
    """A threading.Lock. Taking and releasing locks is where tasks are preempted."""

    _is_reentrant = False
    _owner: Task | None = None
    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        scheduler = self._scheduler
        scheduler.until_preemption -= 1
        if scheduler.until_preemption <= 0:
            scheduler.preempt()
        if self._depth and not (self._is_reentrant and self._owner is scheduler.current):
            timeout_s = (None if timeout < 0 else timeout) if blocking else 0.0
            if not scheduler.is_closed and not self.wait_for(lambda: not self._depth, timeout_s):
                return False
        self._owner = scheduler.current
        self._depth += 1
        return True

    def release(self, *_: object) -> None:
        scheduler = self._scheduler
        if not self._depth:
            if scheduler.is_closed:
                return
            raise RuntimeError("release of a lock that is not held")
        self._depth -= 1
        if self._tasks and not self._depth:
            self.wake_all()
        scheduler.until_preemption -= 1
        if scheduler.until_preemption <= 0:
            scheduler.preempt()

    def locked(self) -> bool:
        return self._depth > 0

    __enter__ = acquire
    __exit__ = release


class RLock(Lock):
    _is_reentrant = True


class Condition:
    def __init__(self) -> None:
        self._lock = RLock()
        self._waiting = WaitQueue()

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        lock = self._lock
        depth, lock._depth = lock._depth, 0
        lock.wake_all()
        is_notified = self._waiting.wait(timeout)
        lock.acquire()
        lock._depth = depth
        return is_notified

    def wait_for(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        scheduler = self._lock._scheduler
        by_s = None if timeout is None else scheduler.now_s + timeout
        while not (result := predicate()):
            if by_s is not None and scheduler.now_s >= by_s:
                break
            self.wait(None if by_s is None else by_s - scheduler.now_s)
        return result

    def notify_all(self) -> None:
        self._waiting.wake_all()


class Event:
    def __init__(self) -> None:
        self._is_set = False
        self._waiting = WaitQueue()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._waiting.wake_all()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._is_set or self._waiting.wait(timeout)


class Thread:
    def __init__(
        self,
        target: Callable[..., object],
        name: str = "thread",
        args: Iterable[object] = (),
        daemon: bool = False,
    ) -> None:
        self.name = name
        self.daemon = daemon
        self._run = lambda: target(*args)
        self._task: Task | None = None
        self._ended = Event()

    @property
    def ident(self) -> int | None:
        return None if self._task is None else self._task.number

    def start(self) -> None:
        def run() -> None:
            ACTIVE[0].current.greenlet.thread = self
            try:
                self._run()
            finally:
                self._ended.set()

        self._task = ACTIVE[0].spawn(self.name, run)

    def is_alive(self) -> bool:
        return self._task is not None and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        if self._task is None:
            raise RuntimeError("cannot join thread before it is started")
        self._ended.wait(timeout)


def current_thread() -> Thread | None:
    """Return the Thread of the current task; None if it was not started as one."""
    return getattr(ACTIVE[0].current.greenlet, "thread", None)


class Future:
    def __init__(self) -> None:
        self._done = Event()
        self._result: Any = None
        self._error: BaseException | None = None
        self._callbacks: list[Callable[[Future], object]] = []

    def finish(self, result: Any = None, error: BaseException | None = None) -> None:
        """Set the result or the error, unless one of them is set already."""
        if not self._done.is_set():
            self._result, self._error = result, error
            self._done.set()
            for callback in self._callbacks:
                callback(self)

    def done(self) -> bool:
        return self._done.is_set()

    def cancelled(self) -> bool:
        return isinstance(self._error, CancelledError)

    def add_done_callback(self, callback: Callable[[Future], object]) -> None:
        if self._done.is_set():
            callback(self)
        else:
            self._callbacks.append(callback)

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until it is done. Returns False after a timeout."""
        return self._done.wait(timeout_s)

    def result(self) -> Any:
        self._done.wait()
        if self._error is not None:
            raise self._error
        return self._result


class ThreadPoolExecutor:
    """A pool in which an exception that is no PsError is a violation: a real pool would hide it in a future."""

    def __init__(
        self,
        max_workers: int,
        thread_name_prefix: str = "pool",
        initializer: Callable[[], object] | None = None,
    ) -> None:
        self._scheduler = ACTIVE[0]
        self._process = self._scheduler.current.process
        self._max_workers = max_workers
        self._name = thread_name_prefix
        self._initializer = initializer
        self._queue: deque[tuple[Future, Callable[[], Any]]] = deque()
        self._workers = 0
        self._is_shut_down = False
        self._idle = WaitQueue()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def submit(self, function: Callable[..., Any], *args: object) -> Future:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        future = Future()
        self._queue.append((future, lambda: function(*args)))
        if self._scheduler.is_atomic:
            self._run_next()
        elif self._workers < self._max_workers:
            self._workers += 1
            self._scheduler.spawn(self._name, self._work, self._process)
        return future

    def map(self, function: Callable[[Any], Any], items: Iterable[Any]) -> Iterator[Any]:
        futures = [self.submit(function, item) for item in items]
        return (future.result() for future in futures)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_shut_down = True
        while cancel_futures and self._queue:
            self._queue.popleft()[0].finish(error=CancelledError())
        if wait and not self._scheduler.is_closed:
            self._idle.wait_for(lambda: not self._workers, None)

    def _work(self) -> None:
        if self._initializer is not None:
            self._initializer()
        while self._queue:
            self._run_next()
        self._workers -= 1
        self._idle.wake_all()

    def _run_next(self) -> None:
        future, function = self._queue.popleft()
        try:
            result = function()
        except Exception as error:  # noqa: BLE001
            if not isinstance(error, PsError):
                self._scheduler.fail("no crash", f"{self._name}: {describe(error)}")
            future.finish(error=error)
        else:
            future.finish(result)
