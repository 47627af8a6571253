"""Record the steps and the other costs of one process, and optionally slow the process down."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from benchmarks.scaling.background import Background, Sample, scheduler_times_s
from benchmarks.scaling.replay import Step, Thread, Timer

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator, Sequence

    from benchmarks.scaling.replay import Trace

# The polls of idle threads are tiny and frequent, so a replay runs them this often.
_IDLE_INTERVAL_S = 0.1


class Recording(NamedTuple):
    """The measurements of one process, or of all processes of a run.

    frame_bytes: The size of each frame, by its event.
    background_s: For each process, the CPU time of its untraced threads per step.
    report_s: For each process that sends or serves window reports, the CPU time of one.
    ended_s, began_s: The wall times at which the latest step ended, and at which a whole run began.
    """

    trace: Trace
    frame_bytes: dict[Hashable, int]
    timers: list[Timer]
    background_s: dict[str, float]
    report_s: dict[str, float]
    ended_s: float
    began_s: float = 0.0


def merge_recordings(parts: Sequence[Recording]) -> Recording:
    return Recording(
        trace=dict(item for part in parts for item in part.trace.items()),
        frame_bytes=dict(item for part in parts for item in part.frame_bytes.items()),
        timers=[timer for part in parts for timer in part.timers],
        background_s=dict(item for part in parts for item in part.background_s.items()),
        report_s=dict(item for part in parts for item in part.report_s.items()),
        ended_s=max(part.ended_s for part in parts),
    )


class OpenStep(threading.local):
    """The calling thread's current step, with the thread's CPU time and its time in the run queue at the start."""

    def __init__(self) -> None:
        self.awaits: list[Hashable] = []
        self.signals: list[Hashable] = []
        self.poll_s: float | None = None
        self.began_cpu_s = self.began_queued_s = 0.0
        self.thread_id = threading.get_native_id()


class Recorder:
    """The trace of this process. With `slowdown`, each step sleeps until a core that much slower would finish it."""

    def __init__(self, process: str, slowdown: float | None) -> None:
        self.process = process
        self.slowdown = slowdown
        self.trace: Trace = {}
        self.step = OpenStep()
        self.frame_bytes: dict[Hashable, int] = defaultdict(int)
        self.report_costs_s: list[float] = []

        self._steps = 0
        self._ended_s = 0.0
        # The CPU times of the occurrences of each timer, by its name and its interval.
        self._timer_costs_s: dict[tuple[str, float], list[float]] = defaultdict(list)

        self._background = Background()
        self._first_sample = self._background.sample(0)
        self._last_sample: Sample | None = None
        self._charged_arrow_s = 0.0

        self._core_lock = threading.Lock()
        self._core_free_s = 0.0

    def end_step(self, name: Hashable, *signals: Hashable, examples: int = 0) -> float:
        """Append the current step to the thread of this name, begin the next, and return the step's CPU time."""
        now_s = time.thread_time()
        step = self.step
        cpu_s = now_s - step.began_cpu_s
        all_signals = (*step.signals, *signals)
        self.append(name, Step(cpu_s, tuple(step.awaits), all_signals, examples, 0.0, step.poll_s))
        step.awaits = []
        step.signals = []
        step.poll_s = None

        self._steps += 1
        self._background.traced_s[step.thread_id] = now_s
        if self.slowdown is not None:
            self._sleep(Thread(self.process, name), cpu_s, self.slowdown)
        self._ended_s = time.monotonic()
        step.began_cpu_s = time.thread_time()
        return cpu_s

    def append(self, name: Hashable, step: Step) -> None:
        self.trace.setdefault(Thread(self.process, name), []).append(step)

    def count_steps(self, name: Hashable) -> int:
        return len(self.trace.get(Thread(self.process, name), ()))

    def discard_cpu_time(self) -> None:
        """Leave the current step's CPU time so far out of the trace."""
        self.step.began_cpu_s = time.thread_time()

    @contextmanager
    def untraced(self) -> Iterator[None]:
        """Leave the CPU time of a block out of the current step."""
        began_s = time.thread_time()
        yield
        self.step.began_cpu_s += time.thread_time() - began_s

    @contextmanager
    def timer(self, name: str, interval_s: float) -> Iterator[None]:
        """Measure a block as one occurrence of a timer, instead of as a part of the current step."""
        with self.untraced():
            began_s = time.thread_time()
            yield
            self._timer_costs_s[name, interval_s].append(time.thread_time() - began_s)

    def charge_arrow(self) -> None:
        """Charge the current step for the work that Arrow's threads have done since the previous call."""
        with self.untraced():
            total_s = self._background.arrow_cpu_s()
        self.step.began_cpu_s -= total_s - self._charged_arrow_s
        self._charged_arrow_s = total_s

    def restart_background(self) -> None:
        """Forget the background's CPU time so far, because it includes one-time costs."""
        with self.untraced():
            self._first_sample = self._background.sample(self._steps)

    def stop_background(self) -> None:
        """End the measurement of the background, unless it has ended."""
        with self.untraced():
            self._last_sample = self._last_sample or self._background.sample(self._steps)

    def finish(self) -> Recording:
        """Return the measurements. No process of the job may have work, but its connections must still be open."""
        last_sample = self._last_sample or self._background.sample(self._steps)
        idle_share = self._background.idle_share()
        per_step_s = self._background.cpu_per_step_s(self._first_sample, last_sample, idle_share)

        timers = [Timer(self.process, idle_share * _IDLE_INTERVAL_S, _IDLE_INTERVAL_S)]
        for (_, interval_s), costs_s in self._timer_costs_s.items():
            timers.append(Timer(self.process, median(costs_s), interval_s))
        report_s = {self.process: median(self.report_costs_s)} if self.report_costs_s else {}
        background_s = {self.process: per_step_s}
        frame_bytes = dict(self.frame_bytes)
        return Recording(self.trace, frame_bytes, timers, background_s, report_s, self._ended_s)

    def _sleep(self, thread: Thread, cpu_s: float, slowdown: float) -> None:
        # With its own core, the step would not have waited for other processes.
        task = Path("/proc/thread-self")
        due_s = time.monotonic() - cpu_s - (scheduler_times_s(task)[1] - self.step.began_queued_s)
        while cpu_s > 0:
            slice_s = thread.slice_s(cpu_s)
            cpu_s -= slice_s
            with self._core_lock:
                due_s = self._core_free_s = max(self._core_free_s, due_s) + slowdown * slice_s
            if (left_s := due_s - time.monotonic()) > 0:
                self.step.began_queued_s = scheduler_times_s(task)[1]
                time.sleep(left_s)
            elif not cpu_s:
                self.step.began_queued_s = scheduler_times_s(task)[1]
