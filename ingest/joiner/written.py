"""The keys of impressions that have ended, so that one which comes again is known.

A repeated impression has the event time of the first one, so only those with the same time are looked
through, and only for impressions that come after their own end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool

# Keys are forgotten by the eighth of the time for which they are remembered.
_PARTS = 8


class WrittenKeys:
    """Halves of keys, 8 bytes each, by event time; one thread's own."""

    def __init__(self, remember_us: int) -> None:
        self._part_us = max(1, remember_us // _PARTS)
        # By part of the time: sorted arrays, each less than half as long as the one before it.
        self._runs: dict[int, list[U64]] = {}

    def add(self, keys: U64, shown_us: I64) -> None:
        """Remember keys, uint64[n], of impressions shown at shown_us, int64[n]."""
        parts = shown_us // self._part_us
        for part in np.unique(parts).tolist():
            runs = self._runs.setdefault(part, [])
            run = np.sort(keys[parts == part])
            while runs and len(runs[-1]) < 2 * len(run):
                run = np.sort(np.concatenate([runs.pop(), run]), kind="stable")
            runs.append(run)

    def contains(self, keys: U64, shown_us: I64) -> Bool:
        """bool[n], which keys were added with that time."""
        found = np.zeros(len(keys), np.bool_)
        parts = shown_us // self._part_us
        for part in np.unique(parts).tolist():
            own = np.flatnonzero(parts == part)
            for run in self._runs.get(part, ()):
                found[own] |= _is_in(keys[own], run)
        return found

    def contains_ever(self, keys: U64) -> Bool:
        """Return bool[n], which keys were added with any time."""
        found = np.zeros(len(keys), np.bool_)
        for runs in self._runs.values():
            for run in runs:
                found |= _is_in(keys, run)
        return found

    def forget(self, shown_before_us: int) -> None:
        """Forget the keys of impressions that were shown before a time, at least all but an eighth."""
        for part in [p for p in self._runs if (p + 1) * self._part_us <= shown_before_us]:
            del self._runs[part]


def _is_in(keys: U64, run: U64) -> Bool:
    found: Bool = run[np.minimum(np.searchsorted(run, keys), len(run) - 1)] == keys
    return found
