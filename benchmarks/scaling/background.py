"""Measure the CPU time of a process's threads that record no steps, such as those of gRPC and Arrow."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# Idle threads poll at least twice a second, so this covers several rounds of each.
_IDLE_S = 1.0


class Sample(NamedTuple):
    """The CPU times of a process and of its threads, the wall time, and the number of recorded steps."""

    process_s: float
    threads_s: dict[int, float]
    wall_s: float
    steps: int


class Background:
    """The CPU time of this process, minus that of Arrow's threads and of the threads in `traced_s`.

    traced_s: The latest known CPU time of each thread that records steps or takes samples, by its native ID.
    """

    def __init__(self) -> None:
        self.traced_s: dict[int, float] = {}
        self._arrow_s: dict[int, float] = {}

    def sample(self, steps: int) -> Sample:
        own = threading.get_native_id()
        self._read_arrow_threads()
        # A thread that has ended keeps its latest known time.
        threads_s = self.traced_s | self._arrow_s
        for task in _tasks():
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                threads_s[int(task.name)] = scheduler_times_s(task)[0]
        self.traced_s[own] = threads_s[own] = time.thread_time()
        return Sample(time.process_time(), threads_s, time.monotonic(), steps)

    def cpu_between_s(self, first: Sample, last: Sample) -> float:
        counted = (self.traced_s | self._arrow_s).keys() & last.threads_s.keys()
        counted_s = sum(last.threads_s[at] - first.threads_s.get(at, 0.0) for at in counted)
        return last.process_s - first.process_s - counted_s

    def idle_share(self) -> float:
        """Return the share of a core that the background uses now, while no process of the job has work."""
        before = self.sample(0)
        time.sleep(_IDLE_S)
        after = self.sample(0)
        return max(self.cpu_between_s(before, after), 0.0) / (after.wall_s - before.wall_s)

    def cpu_per_step_s(self, first: Sample, last: Sample, idle_share: float) -> float:
        """Return the CPU time for each step between two samples, without the time that idle threads use anyway."""
        busy_s = self.cpu_between_s(first, last) - idle_share * (last.wall_s - first.wall_s)
        return max(busy_s, 0.0) / max(last.steps - first.steps, 1)

    def arrow_cpu_s(self) -> float:
        self._read_arrow_threads()
        return sum(self._arrow_s.values())

    def _read_arrow_threads(self) -> None:
        """Unlike gRPC's threads, Arrow's keep the name of the thread that has started them."""
        in_python = {str(thread.native_id) for thread in threading.enumerate()}
        starters = Path("/proc/self/comm").read_text(), "prefetch\n"
        for task in _tasks():
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                if task.name not in in_python and (task / "comm").read_text() in starters:
                    self._arrow_s[int(task.name)] = scheduler_times_s(task)[0]


def scheduler_times_s(task: Path) -> tuple[float, float]:
    """Return how long a Linux thread has run, and how long it has waited for a core."""
    running_ns, queued_ns, _ = map(int, (task / "schedstat").read_bytes().split())
    return running_ns / 1e9, queued_ns / 1e9


def _tasks() -> list[Path]:
    return list(Path("/proc/self/task").iterdir())
