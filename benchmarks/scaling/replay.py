"""Replay a trace of CPU times and dependencies as if each process had one core."""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.switching import SWITCH_INTERVAL_S

if TYPE_CHECKING:
    from collections.abc import Hashable

# The collector receives the acknowledgments of pipelined pushes.
WORKER_THREADS = TRAINER, READER, COLLECTOR = "trainer", "reader", "collector"


class TraceError(Exception):
    """A run failed, or its trace is incomplete."""


class Thread(NamedTuple):
    """A sequence of steps in a process. Any name outside WORKER_THREADS belongs to a shard."""

    process: str
    name: Hashable

    def slice_s(self, cpu_s: float) -> float:
        """Return how much of this work runs at once. A worker's threads alternate, and a shard's requests queue."""
        return min(cpu_s, SWITCH_INTERVAL_S) if self.name in WORKER_THREADS else cpu_s


class Step(NamedTuple):
    """Work that starts after the events in `awaits`, and ends by causing those in `signals`.

    examples: The size of the batch that this step finishes reading or training, if any.
    sleep_s: A timeout that the thread waits for first.
    """

    cpu_s: float
    awaits: tuple[Hashable, ...] = ()
    signals: tuple[Hashable, ...] = ()
    examples: int = 0
    sleep_s: float = 0.0


Trace = dict[Thread, list[Step]]


def replay(trace: Trace) -> float:
    """Return the seconds until all steps have ended. Raises TraceError if a step can never start."""
    remaining = {thread: deque(steps) for thread, steps in trace.items()}
    order = count()
    runnable = [(0.0, next(order), thread) for thread in trace]
    blocked: dict[Hashable, list[Thread]] = defaultdict(list)
    core_free_s: dict[str, float] = defaultdict(float)
    happened: set[Hashable] = set()
    now_s = 0.0
    while runnable:
        now_s, _, thread = heapq.heappop(runnable)
        steps = remaining[thread]
        while steps:
            step = steps[0]
            if step.sleep_s:
                steps[0] = step._replace(sleep_s=0.0)
                heapq.heappush(runnable, (now_s + step.sleep_s, next(order), thread))
                break
            if missing := [event for event in step.awaits if event not in happened]:
                blocked[missing[0]].append(thread)
                break
            if step.cpu_s > 0:
                slice_s = thread.slice_s(step.cpu_s)
                steps[0] = step._replace(cpu_s=step.cpu_s - slice_s)
                core_free_s[thread.process] = max(core_free_s[thread.process], now_s) + slice_s
                heapq.heappush(runnable, (core_free_s[thread.process], next(order), thread))
                break
            for event in steps.popleft().signals:
                happened.add(event)
                for waiter in blocked.pop(event, ()):
                    heapq.heappush(runnable, (now_s, next(order), waiter))
    if blocked:
        raise TraceError(f"these events never happen, so update hooks.py: {list(blocked)}")
    return now_s
