"""Division of large groups of impressions that have the same event time (docs/design/joiner.md#long-windows).

A join step cannot divide the examples of one instant. If a sender's times are coarse, such as dates, the joiner
therefore treats each further share of an instant as one microsecond later. The records keep their own times.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

SHARE_BYTES = 8 << 20
# A time is tracked only if it has at least this fraction of a batch, because most times have a single request.
_LEAST_TRACKED_SHARE = 1 / 32
_MOST_TRACKED = 1_024


class CrowdedInstants:
    """The sizes of the recent instants that have many impressions. Not thread-safe."""

    def __init__(self) -> None:
        # The bytes so far by event time, with the most recently seen time last.
        self._bytes: dict[int, int] = {}

    def spread(self, shown_us: I64, batch_bytes: int) -> I64:
        """Return the times at which to join a batch of impressions that has this size."""
        row_bytes = batch_bytes // max(1, len(shown_us))
        instants_us, counts = np.unique(shown_us, return_counts=True)
        spread_us = shown_us.copy()

        for index in np.flatnonzero(counts >= _LEAST_TRACKED_SHARE * len(shown_us)).tolist():
            instant_us = int(instants_us[index])
            earlier_bytes = self._bytes.pop(instant_us, 0)
            self._bytes[instant_us] = earlier_bytes + int(counts[index]) * row_bytes
            if self._bytes[instant_us] > SHARE_BYTES:
                offsets = earlier_bytes + np.arange(counts[index]) * row_bytes
                spread_us[shown_us == instant_us] += offsets // SHARE_BYTES

        while len(self._bytes) > _MOST_TRACKED:
            del self._bytes[next(iter(self._bytes))]
        return spread_us
