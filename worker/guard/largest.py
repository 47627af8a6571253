"""Track the largest deviations in good windows, so that they raise no alarm when they recur."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# The time constant with which they decay.
_FORGOTTEN_S = 14 * 86_400.0


class LargestDeviations:
    """The largest deviation of each metric seen in normal time windows, with slow decay."""

    def __init__(self, width: int) -> None:
        self.values: F64 = np.zeros(width)
        self._latest: F64 = np.zeros(width)

    def learn(self, away: F64, passed_s: float) -> None:
        """Record a normal window's deviations. They only count once the next window is normal too."""
        kept = max(0.0, 1 - passed_s / _FORGOTTEN_S)
        self.values = np.fmax(self.values * kept, self._latest)
        self._latest = away

    def leave_latest_out(self) -> None:
        """Discard the latest window's deviations, because the anomaly that followed may have begun in it."""
        self._latest = np.zeros_like(self._latest)
