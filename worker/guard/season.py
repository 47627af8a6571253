"""Usual metric values for anomaly detection, from recent time windows and the same hour on past days."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64

HOUR_US = 3_600_000_000
HOURS = 24
_DAYS = 7
# The number of windows that count as recent.
_RECENT = 12
# The columns of SeasonalBaseline._newest.
_DAY, _WINDOWS = range(2)


class SeasonalBaseline:
    """The usual values of `width` metrics: medians of recent windows, and per UTC hour of the last week.

    Adjacent hours count too, which tolerates daylight saving time. NaN means unknown.
    """

    def __init__(self, width: int) -> None:
        # The latest windows, newest first, as float64[12, width].
        self.recent: F64 = np.full((_RECENT, width), np.nan)
        # For each hour of the day, the mean of its windows on each of the last _DAYS days that had any, newest first.
        self._hours: F64 = np.full((HOURS, _DAYS, width), np.nan)
        # For each hour of the day, the _DAY of its newest mean and the number of _WINDOWS in that mean, or -1.
        self._newest: F64 = np.full((HOURS, 2), -1.0)
        # The cached result of expected_at(). Row 0 is always current, and the others were computed for `_hour`.
        self._hour = -1
        self._usual: F64 = np.full((4, width), np.nan)

    def expected_at(self, at_us: int) -> F64:
        """Return each metric's recent median, then its medians for the 3 nearest hours of the day.

        The result is float64[4, width].
        """
        if self._hour != at_us // HOUR_US:
            self._hour = at_us // HOUR_US
            by_day = self._hours[adjacent_hours(at_us)].transpose(1, 0, 2)  # [day, hour, metric]
            self._usual[1:] = nan_median(by_day)
        return self._usual

    def add_window(self, begin_us: int, row: F64) -> None:
        """Add a window's metrics, float64[width]."""
        self.recent = np.roll(self.recent, 1, axis=0)
        self.recent[0] = row
        self._usual[0] = nan_median(self.recent)

        day, hour = divmod(begin_us // HOUR_US, HOURS)
        if self._newest[hour, _DAY] != day:
            self._hours[hour] = np.roll(self._hours[hour], 1, axis=0)
            self._hours[hour, 0] = row
            self._newest[hour] = day, 1
            return

        # Update today's running mean. An unknown value leaves it unchanged, and a known one replaces an unknown mean.
        self._newest[hour, _WINDOWS] += 1
        mean = self._hours[hour, 0]
        updated = mean + np.nan_to_num(row - mean) / self._newest[hour, _WINDOWS]
        self._hours[hour, 0] = np.where(np.isnan(mean), row, updated)

    def forget_recent(self) -> None:
        """Forget the latest windows, but keep the values by hour."""
        self.recent = np.full_like(self.recent, np.nan)
        self._usual[0] = np.nan

    def to_dict(self) -> dict[str, Any]:
        arrays = {"recent": self.recent, "hours": self._hours, "newest": self._newest}
        return {name: pack_floats(values) for name, values in arrays.items()}

    def load(self, state: Mapping[str, Any], saved: I64 | None = None) -> None:
        """Restore a result of to_dict(). See unpack_floats() for `saved`. Raises KeyError or ValueError if invalid."""
        self.recent = unpack_floats(state["recent"], self.recent, saved)
        self._hours = unpack_floats(state["hours"], self._hours, saved)
        self._newest = unpack_floats(state["newest"], self._newest)
        self._usual[0] = nan_median(self.recent)
        self._hour = -1


def adjacent_hours(at_us: int) -> list[int]:
    """Return a time's UTC hour and the two adjacent hours, each from 0 to 23."""
    hour = at_us // HOUR_US
    return [(hour + away) % HOURS for away in (-1, 0, 1)]


def nan_median(values: F64) -> F64:
    """Return the median over the first axis, ignoring NaN. An all-NaN column gives NaN."""
    ordered = np.sort(values, axis=0)
    rows = len(values)
    if not np.isnan(ordered[-1]).any():  # NaN sorts last
        middle: F64 = (ordered[(rows - 1) // 2] + ordered[rows // 2]) / 2
        return middle

    # Each column's known values come first. Average the two middle ones, which are the same if their number is odd.
    known = np.count_nonzero(~np.isnan(values), axis=0)
    low = np.take_along_axis(ordered, np.maximum(known - 1, 0)[None] // 2, axis=0)[0]
    high = np.take_along_axis(ordered, np.minimum(known // 2, rows - 1)[None], axis=0)[0]
    median: F64 = np.where(known > 0, (low + high) / 2, np.nan)
    return median


def pack_floats(values: F64) -> bytes:
    """Serialize as float32, which is precise enough for comparisons."""
    return values.astype("<f4").tobytes()


def unpack_floats(data: bytes, like: F64, saved: I64 | None = None) -> F64:
    """Deserialize float32 bytes into a float64 array shaped like `like`. Raises ValueError on a mismatch.

    saved: The position on the last axis of each of the data's values, or -1 to drop it. The other positions keep the
        values of `like`.
    """
    positions = np.arange(like.shape[-1]) if saved is None else saved
    stored = np.frombuffer(data, "<f4").reshape(*like.shape[:-1], len(positions))
    values = like.copy()
    values[..., positions[positions >= 0]] = stored[..., positions >= 0]
    return values
