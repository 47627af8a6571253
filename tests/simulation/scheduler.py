"""A seeded scheduler that runs tasks one at a time on virtual time.

Each task is a greenlet. It runs until it waits or is preempted; then the seed chooses the next one. When no task can run,
the clock jumps to the next timeout.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from greenlet import greenlet

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# Every switch takes this long, so that a busy loop reaches its deadline.
_SWITCH_S = 2e-5
_FIRST_US = 1_700_000_000_000_000
_NEVER = 1 << 62


class InvariantError(AssertionError):
    """An invariant does not hold. `invariant` is its name."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant


class SimulationEnded(BaseException):
    """Unwinds the tasks that are left when the simulation ends."""


class Process:
    """A group of tasks that are killed, suspended and resumed together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_alive = True
        self.is_suspended = False
        self.parked: list[Task] = []
        self.on_death: dict[object, Callable[[], None]] = {}


class Task:
    """One simulated thread."""

    __slots__ = ("greenlet", "is_waiting", "name", "number", "process", "timed_out", "waits")

    def __init__(self, number: int, name: str, process: Process, body: greenlet) -> None:
        self.number = number
        self.name = name
        self.process = process
        self.greenlet = body
        self.is_waiting = self.timed_out = False
        # Counts its waits, so that the timer of an earlier wait is ignored.
        self.waits = 0


class Scheduler:
    """Runs all tasks, and is their Clock. The code that creates it becomes the main task."""

    def __init__(self, seed: int) -> None:
        # `random` chooses faults and operations. `timing` chooses the order of tasks, latencies and losses. They are
        # separate so that a seed keeps its scenario when a change to the product adds a lock or a message.
        self.random = random.Random(f"scenario {seed}")  # noqa: S311
        self.timing = random.Random(seed)  # noqa: S311
        self.now_s = 0.0
        self.events: list[str] = []
        self.switches = 0
        self.is_closed = False
        self.main = self.current = Task(0, "main", Process("main"), greenlet.getcurrent())
        # A task is preempted at about one in so many lock operations; 0: never.
        self.preempt_every = 0
        # The share of preemptions after which the task stalls, and the longest stall.
        self.stall_share, self.longest_stall_s = 0.0, 0.0
        self.until_preemption = _NEVER
        self._runnable: list[Task] = []
        self._timers: list[tuple[float, int, int, Task]] = []
        self._unfinished: dict[int, Task] = {}
        self._spawned = self._order = 0
        self._is_atomic = False
        self._failure: InvariantError | None = None

    def now_us(self) -> int:
        return _FIRST_US + int(self.now_s * 1e6)

    def monotonic_s(self) -> float:
        return self.now_s

    def log(self, event: str) -> None:
        """Add an event to the trace."""
        if not self.is_closed:
            self.events.append(f"{self.now_s:9.4f} {self.current.process.name}: {event}")

    def digest(self) -> str:
        """Return a hash of all events and of the order in which tasks ran."""
        text = "\n".join([*self.events, str(self._order)])
        return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()

    def fail(self, invariant: str, detail: str) -> None:
        """Report a violation from any task. The main task raises it, so that the product cannot catch it."""
        if self._failure is None and not self.is_closed:
            self.log(f"VIOLATION {invariant}: {detail}")
            self._failure = InvariantError(invariant, detail)

    def raise_failure(self) -> None:
        """Raise the violation that was reported, if there is one."""
        if self._failure is not None:
            raise self._failure

    def spawn(self, name: str, body: Callable[[], object], process: Process | None = None) -> Task:
        """Start a task, by default in the process of the current one. An uncaught exception is a violation."""
        if self.is_closed:
            raise SimulationEnded

        def run(*_: Any) -> None:
            try:
                body()
            except SimulationEnded:
                pass
            except Exception as error:  # noqa: BLE001
                self.fail("no crash", f"{name}: {describe(error)}")
            del self._unfinished[task.number]
            if not self.is_closed:
                self.current = self._next()

        self._spawned += 1
        owner = process or self.current.process
        task = Task(self._spawned, name, owner, greenlet(run, self.main.greenlet))
        self._unfinished[task.number] = task
        self._runnable.append(task)
        return task

    def wait(self, timeout_s: float | None) -> bool:
        """Block the current task until wake() or the timeout. Returns False after a timeout."""
        if self.is_closed:
            raise SimulationEnded
        task = self.current
        task.is_waiting, task.timed_out = True, False
        task.waits += 1
        if timeout_s is not None:
            heapq.heappush(self._timers, (self.now_s + timeout_s, task.number, task.waits, task))
        self._switch()
        return not task.timed_out

    def wake(self, task: Task) -> None:
        """Let a waiting task run again."""
        if task.is_waiting:
            task.is_waiting = False
            self._runnable.append(task)

    def sleep(self, seconds: float) -> None:
        by_s = self.now_s + seconds
        while self.wait(max(0.0, by_s - self.now_s)):
            pass

    def until(self, holds: Callable[[], object], timeout_s: float, every_s: float = 0.05) -> bool:
        """Poll a condition. Returns False if it does not hold within the timeout."""
        by_s = self.now_s + timeout_s
        while not holds():
            if self.now_s >= by_s:
                return False
            self.sleep(every_s)
        return True

    def preempt(self) -> None:
        """Let other tasks run, as an operating system may at any time, and choose the next preemption."""
        every = self.preempt_every
        self.until_preemption = int(self.timing.random() * 2 * every) + 1 if every else _NEVER
        if self.is_closed or self._is_atomic:
            return
        if self.timing.random() < self.stall_share:
            self.sleep(self.longest_stall_s * self.timing.random() ** 3)
        else:
            self._runnable.append(self.current)
            self._switch()

    @property
    def is_atomic(self) -> bool:
        return self._is_atomic

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Inspect the system at one instant: no other task runs meanwhile."""
        before, self._is_atomic = self._is_atomic, True
        try:
            yield
        finally:
            self._is_atomic = before

    def kill(self, process: Process) -> None:
        """Stop all tasks of a process for good. As after SIGKILL, none of its cleanup code has any effect."""
        if process.is_alive:
            process.is_alive = False
            for notify in list(process.on_death.values()):
                notify()
            if process is self.current.process:
                self.wait(None)

    def suspend(self, process: Process) -> None:
        """Stop the tasks of a process until resume(), as SIGSTOP does."""
        process.is_suspended = True

    def resume(self, process: Process) -> None:
        process.is_suspended = False
        self._runnable += process.parked
        process.parked.clear()

    def close(self) -> None:
        """Unwind every task that is left. Called by the main task."""
        self.is_closed = True
        for task in list(self._unfinished.values()):
            self.current = task
            if task.greenlet:
                task.greenlet.throw(SimulationEnded)
        self.current = self.main

    def _switch(self) -> None:
        task = self.current
        self.current = self._next()
        if task is not self.main:
            if self.current is not task:
                self.main.greenlet.switch()
            return
        # Tasks start from the main task and return to it, which keeps the stack shallow.
        while self.current is not task:
            self.current.greenlet.switch()
        self.raise_failure()

    def _next(self) -> Task:
        """Choose the task that runs next, and advance the clock."""
        runnable, timers = self._runnable, self._timers
        self.now_s += _SWITCH_S
        while self._failure is None:
            while timers and (timers[0][0] <= self.now_s or not runnable):
                at_s, _, waits, task = heapq.heappop(timers)
                if task.is_waiting and task.waits == waits:
                    self.now_s = max(self.now_s, at_s)
                    task.is_waiting, task.timed_out = False, True
                    runnable.append(task)
            if not runnable:
                self.fail("progress", "deadlock: every task waits without a timeout")
                break
            task = runnable.pop(int(self.timing.random() * len(runnable)))
            if task.process.is_suspended:
                task.process.parked.append(task)
            elif task.process.is_alive:
                self.switches += 1
                self._order = (self._order * 1_000_003 + task.number) % _NEVER
                return task
        return self.main


def describe(error: BaseException) -> str:
    """Return the type and message of an exception, and the function that raised it."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    where = "" if frame is None else f" in {frame.tb_frame.f_code.co_qualname}"
    return f"{type(error).__name__}{where}: {error}"
