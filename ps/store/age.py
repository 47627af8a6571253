"""How old checkpoints are, where the wall clock may have been set.

A checkpoint that is deleted too early is lost; one that is deleted too late costs space. So an age
is at least what is said here, and a time of which nobody knows whether it passed does not count.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.inventory import age_order

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.manifest import Manifest

_MICROSECONDS = 1_000_000
# Clocks of machines that share a store may differ by so much.
_TOLERANCE_US = 60 * _MICROSECONDS


def ages_by_stamps(newest_first: Sequence[Manifest], now_us: int) -> Mapping[Cursor, float] | None:
    """The ages in seconds, by the wall times at which checkpoints were made; None: no telling.

    So it is if one of them was made later than now, or before one that is older: then the clock was
    set in between.
    """
    later_us = now_us
    for manifest in newest_first:
        if manifest.created_us > later_us + _TOLERANCE_US:
            return None
        later_us = min(later_us, manifest.created_us)
    return {each.at: (now_us - each.created_us) / _MICROSECONDS for each in newest_first}


class CheckpointAges:
    """Ages as a process knows them that makes checkpoints, whatever is done to its wall clock.

    Own checkpoints go by the monotonic clock. Those before them are older by the difference of
    their wall times, unless that is longer than the limit of age itself: then the job stood still,
    or the clock was set, and the time in between does not count. Any thread may call note(), one at
    a time ages().
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began_s = clock.monotonic_s()
        self._made_s: dict[Cursor, float] = {}

    def __len__(self) -> int:
        """How many own checkpoints it remembers."""
        return len(self._made_s)

    def note(self, manifest: Manifest) -> None:
        """This process has just made a checkpoint."""
        self._made_s[manifest.at] = self._clock.monotonic_s()

    def forget(self, newest_first: Sequence[Manifest]) -> None:
        """Forget own checkpoints that the store has no more, given all that it has."""
        if not newest_first:
            return
        kept, newest = {manifest.at for manifest in newest_first}, age_order(newest_first[0].at)
        for at in list(self._made_s):
            # What was made since the store was listed is not among them yet.
            if at not in kept and age_order(at) < newest:
                del self._made_s[at]

    def ages(self, newest_first: Sequence[Manifest], limit_s: float) -> Mapping[Cursor, float]:
        """The ages in seconds. limit_s: that of the retention policy."""
        now_s = self._clock.monotonic_s()
        found: dict[Cursor, float] = {}
        newer: Manifest | None = None
        age_s = 0.0
        for manifest in newest_first:
            made_s = self._made_s.get(manifest.at)
            if made_s is not None:
                age_s = max(age_s, now_s - made_s)
            elif newer is None or newer.at in self._made_s:
                age_s = max(age_s, now_s - self._began_s)
            else:
                apart_s = (newer.created_us - manifest.created_us) / _MICROSECONDS
                age_s += apart_s if 0 < apart_s <= limit_s else 0.0
            found[manifest.at] = age_s
            newer = manifest
        return found
