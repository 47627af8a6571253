"""What a server that is behind has gRPC's core do: refuse streams, and read several packets at once.

gRPC's core refuses a stream before there is a call if its connection has more than grpc.max_concurrent_streams calls that
the server has not let go, which takes a fifth of the time of any other refusal. The number itself is fixed, and clients
that know it hold back their calls until these are late. So calls that were refused are kept here for a while: each
takes the place of one that would come, without the client's knowledge.

A thread that has got something to read usually interrupts the one that runs, and answers come soonest. What a server that
is behind reads is refused, and each interruption costs as much as the reading. Linux interrupts nobody for a thread that it
is told does batch work: at four times the load 8 % more answers for the same time of the processor.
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

# A connection may always have this many: who asks for little is not refused for those who ask for much.
LEAST = 16
# A call that is kept takes 16 kB.
MOST_KEPT = 2_500
# How many more a connection may have each time that nothing waits.
STEP = 32
# A connection none of whose calls was answered or refused for so long is gone, or asks for nothing.
GONE_S = 2.0
# What gRPC calls the threads in which it reads. Where it has other names for them, nothing changes.
_NAME = "event_engine"


class StreamWindows:
    """The windows of all connections of a server. For any thread."""

    def __init__(self, streams: int, clock: Clock) -> None:
        """streams: grpc.max_concurrent_streams of the server."""
        self._most_each = max(0, streams - LEAST)
        self._lock = threading.Lock()
        self._clock = clock
        # By connection, and when it was last heard of.
        self._kept: dict[str, list[object]] = {}
        self._heard_s: dict[str, float] = {}
        self._left = MOST_KEPT

    @property
    def may_narrow(self) -> bool:
        """Whether it is of use to refuse another call by narrow(), which costs more than gRPC's own refusal."""
        return self._left > 0

    @property
    def are_narrow(self) -> bool:
        """Whether any connection has fewer streams than it may."""
        return bool(self._kept)

    def narrow(self, call: object, peer: str) -> None:
        """Keep a call that is refused: its connection may have one less from now on.

        peer: empty for a call that was over before it was taken in: gRPC no longer knows its connection. So nobody can say
        that this one is gone, and the call is kept until nothing waits.
        """
        now_s = self._clock.monotonic_s() if peer else math.inf
        with self._lock:
            self._heard_s[peer] = now_s
            self._left -= 1
            kept = self._kept.setdefault(peer, [])
            if len(kept) < self._most_each:
                kept.append(call)

    def answered(self, peer: str, *, widen: bool) -> None:
        """A call of this peer was answered, while any connection is narrow. widen: let it have one more."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            if kept := self._kept.get(peer):
                self._heard_s[peer] = now_s
                if widen:
                    kept.pop()
                    self._left += 1

    def look(self) -> None:
        """Let go what is kept of connections that are gone, or there would soon be none left to keep for the others."""
        gone_s = self._clock.monotonic_s() - GONE_S
        with self._lock:
            for peer in [peer for peer, heard_s in self._heard_s.items() if heard_s < gone_s]:
                del self._heard_s[peer]
                self._left += len(self._kept.pop(peer))

    def widen(self) -> None:
        """Let each connection have some more streams, as nothing waits.

        Not all at once: where calls come faster than gRPC takes them in, nothing waits for a thread either. All that are
        let in are then too late, and nobody sees how many they are.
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
    """The threads of this process that read from the network. For one thread."""

    def __init__(self) -> None:
        self._batched: set[int] = set()

    def read_in_batches(self) -> None:
        """From now on, also in threads that began since the last call. Does nothing where that cannot be said."""
        if not hasattr(os, "sched_setscheduler"):
            return
        for thread, name in thread_names().items():
            if thread in self._batched or not name.startswith(_NAME):
                continue
            with suppress(OSError):  # it has ended, or the system does not let us
                if os.sched_getscheduler(thread) == os.SCHED_OTHER:  # nobody gave it another policy
                    os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
                    self._batched.add(thread)

    def read_at_once(self) -> None:
        """As they did at first."""
        while self._batched:
            with suppress(OSError):  # it has ended
                os.sched_setscheduler(self._batched.pop(), os.SCHED_OTHER, os.sched_param(0))
