"""Time out gRPC calls whose clients are slow to send the request or to read the response.

A detached call keeps running, but no longer counts toward the server's limit on concurrent calls.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import grpc

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreadPool, ScheduledCall

# The timeout for receiving a request, and the shorter one used while more than MANY are outstanding.
BODY_S = 10.0
SHORT_BODY_S = 1.0
MANY = 64
# A call that waits MOMENT_S for its body is detached, if it is among the oldest MOST_DETACHED such calls. The others
# still count toward gRPC's limit.
MOMENT_S = 0.1
MOST_DETACHED = 1_024
# The timeout for reading a response. A call with an earlier deadline ends by itself.
CALL_TIMEOUT_S = 30.0


class CancelableCall(Protocol):
    """A cancelable call: gRPC's context, or the internal object behind it."""

    def cancel(self) -> object:
        """End the call with CANCELLED, the only status that gRPC allows outside a handler."""


class UnfinishedCalls:
    """A thread-safe list of calls whose requests are still arriving, which normally takes milliseconds."""

    def __init__(self, clock: Clock, threads: CallThreadPool) -> None:
        self._clock = clock
        self._threads = threads
        self._lock = threading.Lock()
        # The start time and the thread pool's job of each call, oldest first.
        self._started_calls: dict[CancelableCall, tuple[float, ScheduledCall]] = {}

    def add(self, call: CancelableCall, job: ScheduledCall) -> None:
        """Start timing the arrival of a call's request."""
        began = self._clock.monotonic_s(), job
        with self._lock:
            self._started_calls[call] = began

    def remove(self, call: CancelableCall) -> bool:
        """Stop timing a call. Return False if it was already canceled for being too slow."""
        with self._lock:
            return self._started_calls.pop(call, None) is not None

    def check_timeouts(self) -> None:
        """Stop counting slowly arriving requests toward concurrency limits, and cancel timed-out ones."""
        now_s = self._clock.monotonic_s()
        slow: list[ScheduledCall] = []
        overdue: list[CancelableCall] = []
        with self._lock:
            for call, (began_s, job) in self._started_calls.items():
                if now_s - began_s < MOMENT_S:
                    break  # all later calls are newer
                if len(slow) < MOST_DETACHED:
                    slow.append(job)
                # The short timeout cancels the oldest calls only until MANY are left.
                is_many = len(self._started_calls) - len(overdue) > MANY
                if now_s - began_s >= (SHORT_BODY_S if is_many else BODY_S):
                    overdue.append(call)
            for call in overdue:
                del self._started_calls[call]

        for job in slow:
            self._threads.detach(job)
        for call in overdue:
            call.cancel()


class UnreadResponses:
    """A thread-safe list of calls whose responses the client has not read yet.

    An unread response would stay in memory as long as the connection. gRPC ends a call at its deadline, so
    only calls with a distant deadline or none are tracked.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        # The time of each call's response, oldest first.
        self._response_times_s: dict[grpc.ServicerContext, float] = {}

    def add(self, call: grpc.ServicerContext) -> None:
        """Track a response until gRPC reports that the client has read it or disconnected."""
        if call.time_remaining() <= CALL_TIMEOUT_S:
            return
        with self._lock:
            self._response_times_s[call] = self._clock.monotonic_s()
        if not call.add_callback(lambda: self._remove(call)):
            self._remove(call)

    def check_timeouts(self) -> None:
        """Cancel the calls whose responses have been unread for too long."""
        now_s = self._clock.monotonic_s()
        overdue = []
        with self._lock:
            for call, responded_s in self._response_times_s.items():
                if now_s - responded_s < CALL_TIMEOUT_S:
                    break
                overdue.append(call)
            for call in overdue:
                del self._response_times_s[call]
        for call in overdue:
            call.cancel()

    def _remove(self, call: grpc.ServicerContext) -> None:
        with self._lock:
            self._response_times_s.pop(call, None)
