"""Estimate the ages of checkpoints safely, even if the wall clock has been changed.

Deleting a checkpoint too early loses it, while deleting it late only costs space. So these ages are lower
bounds, which exclude any time that may not really have passed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.inventory import age_sort_key

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.manifest import Manifest

_MICROSECONDS = 1_000_000
# The allowed clock skew between machines that share a store.
_TOLERANCE_US = 60 * _MICROSECONDS


def ages_from_times(newest_first: Sequence[Manifest], now_us: int) -> Mapping[Cursor, float] | None:
    """Return the checkpoints' ages in seconds, computed from their timestamps.

    Returns None if the timestamps are out of order or in the future, which indicates that the clock was
    changed.
    """
    later_us = now_us
    for manifest in newest_first:
        if manifest.created_us > later_us + _TOLERANCE_US:
            return None
        later_us = min(later_us, manifest.created_us)
    return {
        manifest.at: (now_us - manifest.created_us) / _MICROSECONDS for manifest in newest_first
    }


class CheckpointAges:
    """A tracker of checkpoint ages that is not affected by changes to the wall clock.

    Checkpoints written by this process are timed with the monotonic clock. For earlier checkpoints, the gaps
    between timestamps are added up, ignoring gaps above the age limit.

    Any thread may call the methods, because a dry run of pruning takes no lock. Each access to `_created_s` is
    therefore a single dict operation that tolerates a missing key.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began_s = clock.monotonic_s()
        self._created_s: dict[Cursor, float] = {}

    def __len__(self) -> int:
        """Return how many of the checkpoints that this process wrote are being tracked."""
        return len(self._created_s)

    def record(self, manifest: Manifest) -> None:
        """Record that this process has just written a checkpoint."""
        self._created_s[manifest.at] = self._clock.monotonic_s()

    def drop_missing(self, newest_first: Sequence[Manifest]) -> None:
        """Stop tracking checkpoints that are missing from this full listing of the store."""
        if not newest_first:
            return
        kept = {manifest.at for manifest in newest_first}
        newest = age_sort_key(newest_first[0].at)
        for at in list(self._created_s):
            # Checkpoints written after the listing are not in it yet.
            if at not in kept and age_sort_key(at) < newest:
                self._created_s.pop(at, None)  # a concurrent dry run may have dropped it

    def ages(self, newest_first: Sequence[Manifest], limit_s: float) -> Mapping[Cursor, float]:
        """Return the checkpoints' ages in seconds. limit_s is the retention policy's age limit."""
        now_s = self._clock.monotonic_s()
        ages_s: dict[Cursor, float] = {}
        # These describe the previous checkpoint of the loop. An older checkpoint has at least its age.
        newer: Manifest | None = None
        age_s = 0.0

        for manifest in newest_first:
            created_s = self._created_s.get(manifest.at)
            if created_s is not None:
                age_s = max(age_s, now_s - created_s)
            elif newer is None or newer.at in self._created_s:
                # This is the newest checkpoint of an earlier run, so it is older than this process.
                age_s = max(age_s, now_s - self._began_s)
            else:
                # A gap that is negative or above the limit may be a jump of the clock, so it counts as 0.
                gap_s = (newer.created_us - manifest.created_us) / _MICROSECONDS
                age_s += gap_s if 0 < gap_s <= limit_s else 0.0
            ages_s[manifest.at] = age_s
            newer = manifest
        return ages_s
