"""Forecast when each shard reaches its memory limit, and warn in time."""

from __future__ import annotations

import math
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.reports import Problem
from trilith.ps.status import full_memory_advice, full_memory_effect

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.status import ShardStatus

# Growth is measured over one to two windows.
_WINDOW_S = 300.0
_REPEAT_S = 3_600.0
_DAY_S = 86_400.0
# Above the first share of its limit, a shard gets a warning. Above the second, it gets one if it is full within a day.
_NEARLY_FULL = 0.8
_HALF_FULL = 0.5


class _Level(Enum):
    FULL_SOON = auto()
    NEARLY_FULL = auto()
    FULL = auto()


class _Sample(NamedTuple):
    """A shard's memory use at a monotonic time, as a share of its limit."""

    time_s: float
    fill: float


class MemoryForecast:
    """The recent growth of each shard. `notify` gets each level of warning at most once an hour.

    evicts: Whether the shards evict rows. Such a shard is meant to be full, so its warnings are not repeated.
    """

    def __init__(self, notify: Callable[[str], None], *, evicts: bool = False) -> None:
        self._notify = notify
        self._evicts = evicts
        # By shard, the starts of the previous window, if there is one, and of the current window.
        self._samples: dict[int, list[_Sample]] = {}
        # The time from which a warning may be repeated, by shard and level.
        self._due_s: dict[tuple[int, _Level | None], float] = {}

    def observe(self, status: ShardStatus, now_s: float) -> ShardStatus:
        """Record a shard leader's status, and return it with the time left."""
        latest = _Sample(now_s, status.memory_fill)
        samples = self._samples.get(status.shard)
        if not samples or latest.fill < samples[-1].fill:  # after a rollback or resharding
            samples = [latest]
        elif now_s - samples[-1].time_s >= _WINDOW_S:
            samples = [samples[-1], latest]
        self._samples[status.shard] = samples
        status = replace(status, memory_full_in_s=_time_until_full_s(samples[0], latest))

        key = status.shard, _warning_level(status)
        problem = memory_problem(status, evicts=self._evicts)
        if problem is not None and now_s >= self._due_s.get(key, now_s):
            self._due_s[key] = math.inf if self._evicts else now_s + _REPEAT_S
            self._notify(WarningMessage(f"{problem.text}; {problem.advice}", WarningLevel.JOB))
        return status


def _time_until_full_s(oldest: _Sample, latest: _Sample) -> float | None:
    """Extrapolate the growth between two samples linearly. Return None if there was none."""
    if latest.fill >= 1:
        return 0.0
    if latest.fill <= oldest.fill:
        return None
    return (1 - latest.fill) * (latest.time_s - oldest.time_s) / (latest.fill - oldest.fill)


def memory_problem(status: ShardStatus, *, evicts: bool = False) -> Problem | None:
    """Return a warning if a shard is at or near its memory limit."""
    if _warning_level(status) is None:
        return None

    limit = formatting.format_bytes(status.memory_limit_bytes or 0)
    text = (
        f"Shard {status.shard} uses {min(status.memory_fill, 1):.0%} of its memory limit of {limit}"
    )
    if status.memory_fill >= 1:
        text += f", so {full_memory_effect(evicts=evicts)}"
    elif status.memory_full_in_s is not None:
        text += f", and is full in {formatting.format_elapsed(status.memory_full_in_s)} at its current growth"
    return Problem("warning", text, full_memory_advice(evicts=evicts), "memory")


def _warning_level(status: ShardStatus) -> _Level | None:
    if status.memory_fill >= 1:
        return _Level.FULL
    if status.memory_fill >= _NEARLY_FULL:
        return _Level.NEARLY_FULL
    is_full_soon = (status.memory_full_in_s or math.inf) < _DAY_S
    return _Level.FULL_SOON if is_full_soon and status.memory_fill >= _HALF_FULL else None
