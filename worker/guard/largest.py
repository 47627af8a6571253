"""Track the largest deviations in good windows, so that they raise no alarm when they recur."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# The time constant with which they decay.
_FORGOTTEN_S = 14 * 86_400.0


class LargestDeviations:
    """A decaying maximum per metric. A window counts only after another good one, as bad data may start in it."""

    def __init__(self, width: int) -> None:
        self.values: F64 = np.zeros(width)
        self._latest: F64 = np.zeros(width)

    def learn(self, away: F64, passed_s: float) -> None:
        """Add a good window's deviations, `passed_s` of event time after the previous one."""
        kept = max(0.0, 1 - passed_s / _FORGOTTEN_S)
        self.values = np.fmax(self.values * kept, self._latest)
        self._latest = away

    def leave_latest_out(self) -> None:
        """Discard the latest window, because bad data followed it."""
        self._latest = np.zeros_like(self._latest)
