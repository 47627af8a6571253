"""How far figures went from usual in good windows: that is no alarm when it comes again."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# It is forgotten within weeks.
_FORGOTTEN_S = 14 * 86_400.0


class Largest:
    """values: float64[figures]. The latest window counts only once another good one has followed: bad data may have begun in it."""

    def __init__(self, width: int) -> None:
        self.values: F64 = np.zeros(width)
        self._latest: F64 = np.zeros(width)

    def learn(self, away: F64, passed_s: float) -> None:
        """Take in a good window, so much event time after the one before."""
        kept = max(0.0, 1 - passed_s / _FORGOTTEN_S)
        self.values = np.fmax(self.values * kept, self._latest)
        self._latest = away

    def leave_latest_out(self) -> None:
        """Bad data have come after it."""
        self._latest = np.zeros_like(self._latest)
