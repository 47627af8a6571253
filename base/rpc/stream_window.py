"""Shed load cheaply in gRPC's core, by limiting streams and batching network reads.

The core rejects a stream if its connection has more than grpc.max_concurrent_streams unreleased calls, at a
fifth of the cost of any other rejection. That limit is fixed, and clients that know it delay calls until they
are late. So rejected calls are retained for a while, which lowers the limit without telling the client.

A network thread that wakes up normally preempts the running thread, which gives the lowest latency. Under
overload, the input is rejected anyway and each preemption costs as much as the read. Linux's SCHED_BATCH
policy avoids it, and gives 8 % more responses per CPU second at a fourfold overload.
"""

from __future__ import annotations

import math
import os
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.machine import thread_names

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
    """The adaptive stream limits of all of a server's connections. Thread-safe."""

    def __init__(self, streams: int, clock: Clock) -> None:
        """Start every connection at `streams`, the server's grpc.max_concurrent_streams."""
        self._most_each = max(0, streams - LEAST)
        self._lock = threading.Lock()
        self._clock = clock
        # The retained calls and the time of the last activity, by connection.
        self._kept: dict[str, list[object]] = {}
        self._heard_s: dict[str, float] = {}
        self._left = MOST_KEPT

    @property
    def may_narrow(self) -> bool:
        """Whether there is capacity to retain another rejected call with narrow()."""
        return self._left > 0

    @property
    def are_narrow(self) -> bool:
        """Whether any connection's stream limit is currently reduced."""
        return bool(self._kept)

    def narrow(self, call: object, peer: str) -> None:
        """Retain a rejected call, which reduces its connection's stream limit by one.

        peer: Empty if the call ended before it was accepted. It is then retained until the queue is empty.
        """
        now_s = self._clock.monotonic_s() if peer else math.inf
        with self._lock:
            self._heard_s[peer] = now_s
            self._left -= 1
            kept = self._kept.setdefault(peer, [])
            if len(kept) < self._most_each:
                kept.append(call)

    def responded(self, peer: str, *, widen: bool) -> None:
        """Record a response to a peer and, if `widen` is set, give its connection one more stream."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            if kept := self._kept.get(peer):
                self._heard_s[peer] = now_s
                if widen:
                    kept.pop()
                    self._left += 1

    def look(self) -> None:
        """Release the retained calls of inactive connections, to free capacity for the others."""
        gone_s = self._clock.monotonic_s() - GONE_S
        with self._lock:
            for peer in [peer for peer, heard_s in self._heard_s.items() if heard_s < gone_s]:
                del self._heard_s[peer]
                self._left += len(self._kept.pop(peer))

    def widen(self) -> None:
        """Raise each connection's stream limit by one step, because the queue is empty.

        The queue also looks empty if calls arrive faster than gRPC accepts them. Lifting the limits all at
        once would then admit an invisible backlog of calls that are all late.
        """
        if not self._kept:
            return
        with self._lock:
            for peer, kept in list(self._kept.items()):
                del kept[-STEP:]
                if not kept:
                    del self._kept[peer], self._heard_s[peer]
            self._left = MOST_KEPT - sum(map(len, self._kept.values()))


class NetworkThreads:
    """A switch for the scheduling policy of gRPC's network threads. Not thread-safe."""

    def __init__(self) -> None:
        self._batched: set[int] = set()

    def read_in_batches(self) -> None:
        """Switch all current network threads to SCHED_BATCH, if the system supports it."""
        if not hasattr(os, "sched_setscheduler"):
            return
        for thread, name in thread_names().items():
            if thread in self._batched or not name.startswith(_NAME):
                continue
            with suppress(OSError):  # the thread has exited, or this is not permitted
                if os.sched_getscheduler(thread) == os.SCHED_OTHER:  # leave custom policies alone
                    os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
                    self._batched.add(thread)

    def read_at_once(self) -> None:
        """Restore the default scheduling policy."""
        while self._batched:
            with suppress(OSError):  # the thread has exited
                os.sched_setscheduler(self._batched.pop(), os.SCHED_OTHER, os.sched_param(0))
