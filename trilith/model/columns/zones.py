"""Vectorized conversion between UTC and local time."""

from __future__ import annotations

from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Self
from zoneinfo import ZoneInfo, available_timezones

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import I64

_SECOND_US = 1_000_000
# A zone's offset changes at most once in this period, and event times end in 2106.
_STEP_S = 4 * 86_400
_LAST_S = 1 << 32


class Zone:
    """A time zone's UTC offsets from 1970 on. Thread-safe.

    abbreviations: The zone's abbreviated names and their UTC offsets in seconds.
    """

    def __init__(
        self,
        changes_s: Sequence[int],
        offsets_s: Sequence[int],
        abbreviations: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        """Build a zone from its transition times and UTC offsets. offsets_s[i] applies before changes_s[i]."""
        self.abbreviations = abbreviations
        self._offsets_us = np.array(offsets_s, np.int64) * _SECOND_US
        self._changes_us = np.array(changes_s, np.int64) * _SECOND_US
        # A repeated hour means its first occurrence. A skipped hour uses the earlier offset.
        # Both follow from placing each change at the later of its two local times, which the larger offset gives.
        latest_us = np.maximum(self._offsets_us[1:], self._offsets_us[:-1])
        self._local_changes_us = self._changes_us + latest_us

    @classmethod
    def with_fixed_offset(cls, ahead_s: int) -> Self:
        """Return a time zone with a constant UTC offset."""
        return cls([], [ahead_s])

    def to_local_us(self, times_us: I64) -> I64:
        """Convert UTC times to local times, both in microseconds since 1970 (int64[n])."""
        return times_us + self._offsets_us[np.searchsorted(self._changes_us, times_us, "right")]

    def to_utc_us(self, local_us: I64) -> I64:
        """Convert local times to UTC times, both in microseconds since 1970 (int64[n])."""
        rows = np.searchsorted(self._local_changes_us, local_us, "right")
        return local_us - self._offsets_us[rows]


@cache
def load_zone(name: str) -> Zone:
    """Return the IANA time zone with this name, such as Europe/Berlin. Raises ValueError if it is unknown."""
    try:
        zone = ZoneInfo(name)
    except (OSError, ValueError, LookupError) as error:
        raise ValueError(_unknown_zone_message(name)) from error

    ahead_s, abbreviation = _offset_and_name(zone, 0)
    changes = list[int]()
    offsets = [ahead_s]
    names = {abbreviation: ahead_s}
    for time_s in range(_STEP_S, _LAST_S, _STEP_S):
        ahead_s, abbreviation = _offset_and_name(zone, time_s)
        if ahead_s != offsets[-1]:
            changes.append(_find_transition_s(zone, time_s - _STEP_S, time_s))
            offsets.append(ahead_s)
            names[abbreviation] = ahead_s
    return Zone(changes, offsets, names)


def _find_transition_s(zone: ZoneInfo, before_s: int, after_s: int) -> int:
    """Find the second at which the zone's offset changes between two times."""
    ahead_s, _ = _offset_and_name(zone, before_s)
    while after_s - before_s > 1:
        middle_s = (before_s + after_s) // 2
        if _offset_and_name(zone, middle_s)[0] == ahead_s:
            before_s = middle_s
        else:
            after_s = middle_s
    return after_s


def _offset_and_name(zone: ZoneInfo, time_s: int) -> tuple[int, str]:
    when = datetime.fromtimestamp(time_s, zone)
    return round((when.utcoffset() or timedelta()).total_seconds()), when.tzname() or ""


def _unknown_zone_message(name: str) -> str:
    known = sorted(available_timezones())
    if not known:
        return (
            f"cannot load time zone {name} without a time zone database; install the tzdata package"
        )
    close = get_close_matches(name, known, 1)
    return f"unknown time zone {name!r}" + (
        f"; did you mean {close[0]}?" if close else "; use an IANA name such as Europe/Berlin"
    )
