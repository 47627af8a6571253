"""Calls that wait for their clients: to send the request, or to take the answer. They stand in nobody's way, and not for ever."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import grpc

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreads, Job

# Within which a body must be whole, and a stream of requests over; and so if more than MANY are awaited.
BODY_S, SHORT_BODY_S = 10.0, 1.0
MANY = 64
# After which a call that waits for its body is detached; so many at most, and gRPC counts those beyond.
MOMENT_S = 0.1
MOST_DETACHED = 1_024
# How long an answer may be on its way. A call whose deadline is nearer ends by itself.
ANSWER_S = 30.0


class Call(Protocol):
    """What ends a call: gRPC's context, or its own object behind that."""

    def cancel(self) -> object:
        """End it with CANCELLED, the only status that gRPC lets anybody give but a handler."""


class UnfinishedCalls:
    """The calls, the oldest first. For any thread. Honest ones are here for milliseconds, in a burst for some more."""

    def __init__(self, clock: Clock, threads: CallThreads) -> None:
        """threads: in which the calls run."""
        self._clock = clock
        self._threads = threads
        self._lock = threading.Lock()
        self._began: dict[Call, tuple[float, Job]] = {}

    def add(self, call: Call, job: Job) -> None:
        """Await the request of a call."""
        began = self._clock.monotonic_s(), job
        with self._lock:
            self._began[call] = began

    def remove(self, call: Call) -> bool:
        """The request is whole, or the call over; whether nobody here ended it."""
        with self._lock:
            return self._began.pop(call, None) is not None

    def look(self) -> None:
        """Detach the calls that wait for more than a moment, and end those that have had their time."""
        now_s = self._clock.monotonic_s()
        slow: list[Job] = []
        overdue: list[Call] = []
        with self._lock:
            for call, (began_s, job) in self._began.items():
                if now_s - began_s < MOMENT_S:
                    break
                if len(slow) < MOST_DETACHED:
                    slow.append(job)
                is_many = len(self._began) - len(overdue) > MANY
                if now_s - began_s >= (SHORT_BODY_S if is_many else BODY_S):
                    overdue.append(call)
            for call in overdue:
                del self._began[call]
        for job in slow:
            self._threads.detach(job)
        for call in overdue:
            call.cancel()


class UntakenAnswers:
    """Calls that have been answered, the oldest first. For any thread.

    What is not taken would stay in memory for as long as the connection. gRPC ends a call at its deadline, whatever its
    client does: so only those matter that have none, or one far away.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._answered: dict[grpc.ServicerContext, float] = {}

    def add(self, call: grpc.ServicerContext) -> None:
        """A call is answered now; gRPC says when its client has the answer, or is gone."""
        if call.time_remaining() <= ANSWER_S:
            return
        with self._lock:
            self._answered[call] = self._clock.monotonic_s()
        if not call.add_callback(lambda: self._remove(call)):
            self._remove(call)

    def look(self) -> None:
        """End the calls whose clients have had their time."""
        now_s = self._clock.monotonic_s()
        overdue = []
        with self._lock:
            for call, answered_s in self._answered.items():
                if now_s - answered_s < ANSWER_S:
                    break
                overdue.append(call)
            for call in overdue:
                del self._answered[call]
        for call in overdue:
            call.cancel()

    def _remove(self, call: grpc.ServicerContext) -> None:
        with self._lock:
            self._answered.pop(call, None)
