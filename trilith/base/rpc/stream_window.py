"""Shed load cheaply in gRPC's C core, by limiting HTTP/2 streams and batching network reads.

The core rejects a new stream if its connection already has grpc.max_concurrent_streams unreleased calls. This
costs a fifth as much as any other rejection. The setting is fixed, so the server lowers the effective limit
by keeping references to rejected calls for a while. Clients cannot see this, and so do not delay their calls.

A network thread that wakes up normally preempts the running thread, which gives the lowest latency. Under
overload, each preemption costs as much as the read. Linux's SCHED_BATCH policy avoids preemption, and gives 8
% more responses per CPU second at a fourfold overload.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING

from trilith.base.machine import thread_names
from trilith.base.system import set_batch_policy

if TYPE_CHECKING:
    from trilith.base.clock import Clock

# Every connection keeps this many streams, so that light users are not rejected because of heavy users.
LEAST = 16
# Each retained call takes 16 kB.
MOST_KEPT = 2_500
# The streams that a connection regains each time the queue is empty.
STEP = 32
# A connection with no response or rejection for this long is considered closed or idle.
GONE_S = 2.0
# The name of gRPC's network threads. If gRPC renames them, batching has no effect.
_NAME = "event_engine"


class StreamLimits:
    """The adaptive limits on concurrent calls (HTTP/2 streams) of a server's connections. Thread-safe."""

    def __init__(self, streams: int, clock: Clock) -> None:
        """Start each connection's limit at `streams`, the server's grpc.max_concurrent_streams."""
        self._max_per_connection = max(0, streams - LEAST)
        self._lock = threading.Lock()
        self._clock = clock
        # The retained calls and the time of the last activity, by connection.
        self._retained_calls: dict[str, list[object]] = {}
        self._last_activity_s: dict[str, float] = {}
        # The remaining calls of reduce_limit(). Each costs one, even if it retains nothing, until raise_limits()
        # recomputes the budget from the calls that are actually retained.
        self._retain_budget = MOST_KEPT

    @property
    def can_reduce_limit(self) -> bool:
        """Whether reduce_limit() may be called again, given the cap on retained rejected calls."""
        return self._retain_budget > 0

    @property
    def is_any_reduced(self) -> bool:
        """Whether any connection's limit on concurrent calls is currently reduced."""
        return bool(self._retained_calls)

    def reduce_limit(self, call: object, peer: str) -> None:
        """Keep a reference to a rejected call, so that gRPC allows its connection one less concurrent call.

        peer: Empty if the call ended before it was accepted. Such a call is kept until no request is queued.
        """
        # With an infinite time, restore_idle_limits() never considers the unknown peer idle.
        now_s = self._clock.monotonic_s() if peer else math.inf
        with self._lock:
            self._last_activity_s[peer] = now_s
            self._retain_budget -= 1
            kept = self._retained_calls.setdefault(peer, [])
            if len(kept) < self._max_per_connection:
                kept.append(call)

    def record_response(self, peer: str, *, widen: bool) -> None:
        """Record a response to a client. If `widen` is set, allow the client one more concurrent call."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            if kept := self._retained_calls.get(peer):
                self._last_activity_s[peer] = now_s
                if widen:
                    kept.pop()
                    self._retain_budget += 1

    def restore_idle_limits(self) -> None:
        """Restore the concurrent-call limit of connections that have become inactive."""
        gone_s = self._clock.monotonic_s() - GONE_S
        with self._lock:
            idle = [peer for peer, active_s in self._last_activity_s.items() if active_s < gone_s]
            for peer in idle:
                del self._last_activity_s[peer]
                self._retain_budget += len(self._retained_calls.pop(peer))

    def raise_limits(self) -> None:
        """Raise each connection's limit on concurrent calls by one step. Call this when no request is queued.

        Limits rise gradually, because the queue also looks empty if calls arrive faster than gRPC accepts
        them.
        """
        if not self._retained_calls:
            return
        with self._lock:
            for peer, kept in list(self._retained_calls.items()):
                del kept[-STEP:]
                if not kept:
                    del self._retained_calls[peer], self._last_activity_s[peer]
            self._retain_budget = MOST_KEPT - sum(map(len, self._retained_calls.values()))


class NetworkThreads:
    """A controller that sets the Linux scheduling policy of gRPC's network threads. Not thread-safe."""

    def __init__(self) -> None:
        self._batch_thread_ids: set[int] = set()

    def use_batch_scheduling(self) -> None:
        """Switch all current network threads to SCHED_BATCH, if the system supports it."""
        for thread, name in thread_names().items():
            is_new = thread not in self._batch_thread_ids and name.startswith(_NAME)
            if is_new and set_batch_policy(thread, on=True):
                self._batch_thread_ids.add(thread)

    def use_default_scheduling(self) -> None:
        """Restore the default scheduling policy."""
        if self._batch_thread_ids:
            self.use_batch_scheduling()  # finds the new threads, which inherited the policy
        while self._batch_thread_ids:
            set_batch_policy(self._batch_thread_ids.pop(), on=False)
