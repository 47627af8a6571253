"""The Clock interface and its implementations. No other module reads the system clocks directly."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Protocol


class Clock(Protocol):
    """A source of wall time, for timestamps and staleness, and of monotonic time, for intervals."""

    def now_us(self) -> int:
        """Return the wall time in microseconds since the Unix epoch."""
        ...

    def monotonic_s(self) -> float:
        """Return monotonic time in seconds, from an arbitrary origin."""
        ...


def thread_cpu_s() -> float:
    """Return the CPU time that the calling thread has used, in seconds."""
    return time.thread_time()


class SystemClock:
    """A Clock that reads the system's wall and monotonic clocks."""

    def now_us(self) -> int:
        return time.time_ns() // 1_000

    def monotonic_s(self) -> float:
        return time.perf_counter()


@dataclass
class ManualClock:
    """A Clock that is advanced explicitly, for tests and replays."""

    time_us: int = 0

    def now_us(self) -> int:
        return self.time_us

    def monotonic_s(self) -> float:
        return self.time_us / 1e6

    def advance_s(self, seconds: float) -> None:
        """Advance both the wall time and the monotonic time."""
        self.time_us += int(seconds * 1e6)
