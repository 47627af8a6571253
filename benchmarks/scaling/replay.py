"""Replay a trace of CPU times and dependencies as if each process had one core and one network link."""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.switching import SWITCH_INTERVAL_S

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, Sequence

# The collector receives the acknowledgments of pipelined pushes. The preparer exists only in a replay, in which it
# does the reader's work (steady_state.with_timely_reading).
WORKER_THREADS = TRAINER, READER, COLLECTOR, PREPARER = "trainer", "reader", "collector", "preparer"


class TraceError(Exception):
    """A run failed, or its trace is incomplete."""


class Thread(NamedTuple):
    """A sequence of steps in a process. A process is a shard if it has none of the WORKER_THREADS."""

    process: str
    name: Hashable

    def slice_s(self, cpu_s: float) -> float:
        """Return how much of this work runs at once. A worker's threads alternate, and a shard's requests queue."""
        return min(cpu_s, SWITCH_INTERVAL_S) if self.name in WORKER_THREADS else cpu_s


class Step(NamedTuple):
    """Work that starts after the events in `awaits`, and ends by causing those in `signals`.

    examples: The size of the batch that this step finishes reading or training, if any.
    sleep_s: A timeout that the thread waits for first.
    poll_s: If the step waits for the response to a report, the time after which the worker repeats that report.
    """

    cpu_s: float
    awaits: tuple[Hashable, ...] = ()
    signals: tuple[Hashable, ...] = ()
    examples: int = 0
    sleep_s: float = 0.0
    poll_s: float | None = None


Trace = dict[Thread, list[Step]]


class Timer(NamedTuple):
    """Work that a process does at a fixed interval, beginning at `first_s`."""

    process: str
    cpu_s: float
    interval_s: float
    first_s: float = 0.0


class Network(NamedTuple):
    """The full-duplex link of each process, and the one-way latency between two processes."""

    bytes_per_s: float
    latency_s: float


class Span(NamedTuple):
    """The time at which a thread began to wait for a step, the time at which it got ready, and the step's end."""

    waiting_s: float
    ready_s: float
    ended_s: float


class Work(NamedTuple):
    """CPU time that a process has used, and when it ended."""

    process: str
    cpu_s: float
    ended_s: float


class Transfer(NamedTuple):
    """A frame, and when it was sent."""

    sender: str
    receiver: str
    size_bytes: int
    sent_s: float


@dataclass
class Schedule:
    """The result of a replay. `spans` has an entry for each step of the trace."""

    spans: dict[Thread, list[Span]] = field(default_factory=lambda: defaultdict(list))
    work: list[Work] = field(default_factory=list)
    transfers: list[Transfer] = field(default_factory=list)
    elapsed_s: float = 0.0


def replay(
    trace: Trace,
    *,
    timers: Sequence[Timer] = (),
    network: Network | None = None,
    frame_bytes: Mapping[Hashable, int] | None = None,
) -> Schedule:
    """Run all steps in simulated time. Raises TraceError if a step can never start.

    network: None if events reach other processes at once.
    frame_bytes: The size of each event that is a frame. Other events between processes only have the latency.
    """
    return _Replay(trace, timers, network, frame_bytes or {}).run()


class _Replay:
    """A discrete-event simulation. Cores and links serve their work in the order in which it arrives."""

    def __init__(
        self,
        trace: Trace,
        timers: Sequence[Timer],
        network: Network | None,
        frame_bytes: Mapping[Hashable, int],
    ) -> None:
        self._network = network
        self._frame_bytes = frame_bytes
        self._remaining = {thread: deque(steps) for thread, steps in trace.items()}
        self._schedule = Schedule()

        self._receivers: dict[Hashable, dict[str, None]] = defaultdict(dict)
        for thread, steps in trace.items():
            for step in steps:
                for event in step.awaits:
                    self._receivers[event][thread.process] = None

        # Each timer's `first_s` advances to its next occurrence.
        self._timers: dict[str, list[Timer]] = defaultdict(list)
        for timer in timers:
            self._timers[timer.process].append(timer)

        self._now_s = 0.0
        self._order = count()
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._core_free_s: dict[str, float] = defaultdict(float)
        self._uplink_free_s: dict[str, float] = defaultdict(float)
        self._downlink_free_s: dict[str, float] = defaultdict(float)

        # The keys are an event and a process that waits for it.
        self._arrived: set[tuple[Hashable, str]] = set()
        self._blocked: dict[tuple[Hashable, str], list[Thread]] = defaultdict(list)
        # When each thread's current step got ready, if it has.
        self._ready_s: dict[Thread, float] = {}

    def run(self) -> Schedule:
        for thread in self._remaining:
            self._at(0.0, self._advance, thread)
        while self._agenda:
            self._now_s, _, action = heapq.heappop(self._agenda)
            action()

        if self._blocked:
            events = [event for event, _ in self._blocked]
            raise TraceError(f"these events never happen, so update the hooks: {events}")
        self._schedule.elapsed_s = self._now_s
        return self._schedule

    def _at(self, time_s: float, action: Callable[..., None], *args: object) -> None:
        bound: Callable[[], None] = partial(action, *args)
        heapq.heappush(self._agenda, (time_s, next(self._order), bound))

    def _advance(self, thread: Thread) -> None:
        """Run a thread until it has to wait for a timeout, an event or its core."""
        steps = self._remaining[thread]
        while steps:
            step = steps[0]
            if step.sleep_s:
                steps[0] = step._replace(sleep_s=0.0)
                self._at(self._now_s + step.sleep_s, self._advance, thread)
                return

            for event in step.awaits:
                if (event, thread.process) not in self._arrived:
                    self._blocked[event, thread.process].append(thread)
                    return
            self._ready_s.setdefault(thread, self._now_s)

            if step.cpu_s > 0:
                slice_s = thread.slice_s(step.cpu_s)
                steps[0] = step._replace(cpu_s=step.cpu_s - slice_s)
                self._run_due_timers(thread.process)
                self._at(
                    self._use_core(thread.process, self._now_s, slice_s), self._advance, thread
                )
                return

            spans = self._schedule.spans[thread]
            waiting_s = spans[-1].ended_s if spans else 0.0
            spans.append(Span(waiting_s, self._ready_s.pop(thread), self._now_s))
            for event in steps.popleft().signals:
                for receiver in self._receivers.get(event, ()):
                    self._send(event, thread.process, receiver)

    def _use_core(self, process: str, from_s: float, cpu_s: float) -> float:
        """Queue work for a process's core, and return when it ends."""
        ended_s = self._core_free_s[process] = max(self._core_free_s[process], from_s) + cpu_s
        self._schedule.work.append(Work(process, cpu_s, ended_s))
        return ended_s

    def _run_due_timers(self, process: str) -> None:
        timers = self._timers[process]
        for at in range(len(timers)):
            while (timer := timers[at]).first_s <= self._now_s:
                self._use_core(process, timer.first_s, timer.cpu_s)
                timers[at] = timer._replace(first_s=timer.first_s + timer.interval_s)

    def _send(self, event: Hashable, sender: str, receiver: str) -> None:
        size_bytes = self._frame_bytes.get(event, 0)
        if size_bytes:
            self._schedule.transfers.append(Transfer(sender, receiver, size_bytes, self._now_s))

        if self._network is None or sender == receiver:
            self._deliver(event, receiver)
        elif not size_bytes:
            self._at(self._now_s + self._network.latency_s, self._deliver, event, receiver)
        else:
            transfer_s = size_bytes / self._network.bytes_per_s
            began_s = max(self._uplink_free_s[sender], self._now_s)
            self._uplink_free_s[sender] = began_s + transfer_s
            self._at(began_s + self._network.latency_s, self._receive, event, receiver, transfer_s)

    def _receive(self, event: Hashable, receiver: str, transfer_s: float) -> None:
        """Take a frame whose first byte has reached the receiver's link. On idle links, both transfers overlap."""
        ended_s = max(self._downlink_free_s[receiver], self._now_s) + transfer_s
        self._downlink_free_s[receiver] = ended_s
        self._at(ended_s, self._deliver, event, receiver)

    def _deliver(self, event: Hashable, receiver: str) -> None:
        self._arrived.add((event, receiver))
        for thread in self._blocked.pop((event, receiver), ()):
            self._at(self._now_s, self._advance, thread)
