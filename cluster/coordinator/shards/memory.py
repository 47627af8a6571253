"""Forecast when each shard reaches its memory limit, and warn in time."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.cluster.coordinator.reports import Problem

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.status import ShardStatus

# Growth is measured over one to two windows.
_WINDOW_S, _REPEAT_S, _DAY_S = 300.0, 3_600.0, 86_400.0


class MemoryForecast:
    """The recent growth of each shard. `notify` gets each level of warning at most once an hour."""

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self._samples: dict[int, list[tuple[float, float]]] = {}
        self._due_s: dict[tuple[int, int], float] = {}

    def observe(self, status: ShardStatus, now_s: float) -> ShardStatus:
        """Record a shard leader's status, and return it with the time left."""
        fill = status.memory_fill
        samples = self._samples.get(status.shard)
        if not samples or fill < samples[-1][1]:  # after a rollback or resharding
            samples = [(now_s, fill)]
        elif now_s - samples[-1][0] >= _WINDOW_S:
            samples = [samples[-1], (now_s, fill)]
        self._samples[status.shard], (then_s, before) = samples, samples[0]
        left_s = (1 - fill) * (now_s - then_s) / (fill - before) if fill > before else None
        status = replace(status, memory_full_in_s=0.0 if fill >= 1 else left_s)
        key = status.shard, _warning_level(status)
        if (found := memory_problem(status)) and now_s >= self._due_s.get(key, now_s):
            self._due_s[key] = now_s + _REPEAT_S
            self._notify(f"warning: {found.text}; {found.advice}")
        return status


def memory_problem(status: ShardStatus) -> Problem | None:
    """Return a warning if a shard is at or near its memory limit."""
    if not _warning_level(status):
        return None
    limit = formatting.format_bytes(status.memory_limit_bytes or 0)
    text = (
        f"Shard {status.shard} uses {min(status.memory_fill, 1):.0%} of its memory limit of {limit}"
    )
    if status.memory_fill >= 1:
        text += ", so its tables no longer grow (train.on_full)"
    elif status.memory_full_in_s is not None:
        text += f", and is full in {formatting.format_elapsed(status.memory_full_in_s)} at its current growth"
    advice = "give it more memory (train.memory), or set a ttl or an admission rule"
    return Problem("warning", text, advice, "memory")


def _warning_level(status: ShardStatus) -> int:
    fill = status.memory_fill
    is_soon = (status.memory_full_in_s or math.inf) < _DAY_S
    return 3 if fill >= 1 else 2 if fill >= 0.8 else int(fill >= 0.5 and is_soon)
