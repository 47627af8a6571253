"""The keys of finished impressions, kept to detect duplicates.

A duplicate has the same event time as the original, so a lookup searches only the bucket for that time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool

# Keys expire in buckets, each an eighth of the retention time.
_PARTS = 8


class WrittenKeys:
    """A set of 64-bit impression keys, grouped by event time so that old keys can expire. Not thread-safe."""

    def __init__(self, remember_us: int) -> None:
        self._part_us = max(1, remember_us // _PARTS)
        # For each bucket, sorted arrays that are each at most half as long as the previous one.
        self._runs: dict[int, list[U64]] = {}

    def add(self, keys: U64, shown_us: I64) -> None:
        """Add the keys, uint64[n], of impressions shown at `shown_us`, int64[n]."""
        parts = shown_us // self._part_us
        for part in np.unique(parts).tolist():
            runs = self._runs.setdefault(part, [])
            run = np.sort(keys[parts == part])
            while runs and len(runs[-1]) < 2 * len(run):
                run = np.sort(np.concatenate([runs.pop(), run]), kind="stable")
            runs.append(run)

    def contains(self, keys: U64, shown_us: I64) -> Bool:
        """Return a mask of the keys that were added with these times."""
        found = np.zeros(len(keys), np.bool_)
        parts = shown_us // self._part_us
        for part in np.unique(parts).tolist():
            own = np.flatnonzero(parts == part)
            for run in self._runs.get(part, ()):
                found[own] |= _is_in(keys[own], run)
        return found

    def contains_ever(self, keys: U64) -> Bool:
        """Return a mask of the keys that were added with any time."""
        found = np.zeros(len(keys), np.bool_)
        for runs in self._runs.values():
            for run in runs:
                found |= _is_in(keys, run)
        return found

    def forget(self, shown_before_us: int) -> None:
        """Drop the buckets whose impressions were all shown before the given time."""
        for part in [p for p in self._runs if (p + 1) * self._part_us <= shown_before_us]:
            del self._runs[part]


def _is_in(keys: U64, run: U64) -> Bool:
    found: Bool = run[np.minimum(np.searchsorted(run, keys), len(run) - 1)] == keys
    return found
