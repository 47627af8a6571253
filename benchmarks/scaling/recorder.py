"""Record the steps of one process, and optionally slow the process down."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.scaling.replay import Step, Thread

if TYPE_CHECKING:
    from collections.abc import Hashable

    from benchmarks.scaling.replay import Trace


class OpenStep(threading.local):
    """The calling thread's current step, with the thread's CPU time and its time in the run queue at the start."""

    def __init__(self) -> None:
        self.awaits: list[Hashable] = []
        self.signals: list[Hashable] = []
        self.began_cpu_s = self.began_queued_s = 0.0


class Recorder:
    """The trace of this process. With `slowdown`, each step sleeps until a core that much slower would finish it."""

    def __init__(self, process: str, slowdown: float | None) -> None:
        self.process = process
        self.trace: Trace = {}
        self.step = OpenStep()
        # The wall time at which the latest step ended.
        self.ended_s = 0.0
        self.slowdown = slowdown
        self._core_lock = threading.Lock()
        self._core_free_s = self._pool_cpu_s = 0.0

    def end_step(self, name: Hashable, *signals: Hashable, examples: int = 0) -> None:
        """Append the current step to the thread of this name, and begin the next."""
        step = self.step
        cpu_s = time.thread_time() - step.began_cpu_s
        self.append(name, Step(cpu_s, tuple(step.awaits), (*step.signals, *signals), examples))
        step.awaits, step.signals = [], []
        if self.slowdown is not None:
            self._sleep(Thread(self.process, name), cpu_s, self.slowdown)
        self.ended_s = time.monotonic()
        self.discard_cpu_time()

    def append(self, name: Hashable, step: Step) -> None:
        self.trace.setdefault(Thread(self.process, name), []).append(step)

    def discard_cpu_time(self) -> None:
        """Leave the current step's CPU time so far out of the trace."""
        self.step.began_cpu_s = time.thread_time()

    def add_pool_cpu_time(self) -> None:
        """Charge the current step for the work of Arrow's threads, which unlike gRPC's have the process's name."""
        began_s, total_s = time.thread_time(), 0.0
        in_python = {str(thread.native_id) for thread in threading.enumerate()}
        name = Path("/proc/self/comm").read_bytes()
        for task in Path("/proc/self/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                if task.name not in in_python and (task / "comm").read_bytes() == name:
                    total_s += _scheduler_times_s(task)[0]
        added_s = max(total_s - self._pool_cpu_s, 0.0)
        self._pool_cpu_s += added_s
        self.step.began_cpu_s += time.thread_time() - began_s - added_s

    def _sleep(self, thread: Thread, cpu_s: float, slowdown: float) -> None:
        # With its own core, the step would not have waited for other processes.
        task = Path("/proc/thread-self")
        due_s = time.monotonic() - cpu_s - (_scheduler_times_s(task)[1] - self.step.began_queued_s)
        while cpu_s > 0:
            slice_s = thread.slice_s(cpu_s)
            cpu_s -= slice_s
            with self._core_lock:
                due_s = self._core_free_s = max(self._core_free_s, due_s) + slowdown * slice_s
            if (left_s := due_s - time.monotonic()) > 0:
                self.step.began_queued_s = _scheduler_times_s(task)[1]
                time.sleep(left_s)
            elif not cpu_s:
                self.step.began_queued_s = _scheduler_times_s(task)[1]


def _scheduler_times_s(task: Path) -> tuple[float, float]:
    """Return how long a Linux thread has run, and how long it has waited for a core."""
    running_ns, queued_ns, _ = map(int, (task / "schedstat").read_bytes().split())
    return running_ns / 1e9, queued_ns / 1e9
