"""Track how far metrics deviate in normal time windows, so that similar deviations raise no alarm."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# The time constant with which the largest deviations decay.
_FORGOTTEN_S = 14 * 86_400.0


class LargestDeviations:
    """The largest deviation of each metric seen in normal time windows, with slow decay."""

    def __init__(self, width: int) -> None:
        self.values: F64 = np.zeros(width)
        self._latest: F64 = np.zeros(width)

    def add_window(self, away: F64, passed_s: float) -> None:
        """Record a normal time window's metric deviations, to take effect if the next one is normal too."""
        kept = max(0.0, 1 - passed_s / _FORGOTTEN_S)
        self.values = np.fmax(self.values * kept, self._latest)
        self._latest = away

    def widen(self, away: F64) -> None:
        """Treat the given deviations as normal from now on."""
        self.values = np.fmax(self.values, away)

    def drop_latest(self) -> None:
        """Forget the last normal window's deviations, in case the current anomaly began in that window."""
        self._latest = np.zeros_like(self._latest)
