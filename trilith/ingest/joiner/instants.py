"""Division of large groups of impressions that have the same event time (docs/design/joiner.md#long-windows).

A join step cannot divide the examples of one instant. If a sender's times are coarse, such as dates, the joiner
therefore treats each further share of an instant as one microsecond later. The records keep their own times.

Most instants have a single request, so only a sample of them is tracked. The sample is drawn by bytes, which finds
every large instant, however thinly it is spread over batches ("sample and hold").
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

SHARE_BYTES = 8 << 20
# An instant fills a share without being sampled with a probability of e^-32.
_SAMPLES_PER_SHARE = 32


class CrowdedInstants:
    """The sizes of the instants that have many impressions. Not thread-safe."""

    def __init__(self) -> None:
        # The tracked event times in ascending order, and the bytes of each since it was sampled.
        self._instants_us: I64 = np.empty(0, np.int64)
        self._bytes: I64 = np.empty(0, np.int64)
        # Regular samples could miss an instant that recurs with their period.
        self._rng = np.random.default_rng(0)

    def spread(self, shown_us: I64, batch_bytes: int) -> I64:
        """Return the times at which to join a batch of impressions that has this size."""
        if not len(shown_us):
            return shown_us
        self._track_sample(shown_us, batch_bytes)
        if not len(self._instants_us):
            return shown_us

        indices = self._instants_us.searchsorted(shown_us)
        rows = np.flatnonzero(self._instants_us.take(indices, mode="clip") == shown_us)
        if not len(rows):
            return shown_us

        # Group the rows by instant. A row's rank is the number of earlier rows in its group.
        rows = rows[np.argsort(indices[rows], kind="stable")]
        indices = indices[rows]
        ranks = np.arange(len(rows)) - indices.searchsorted(indices)

        row_bytes = batch_bytes // len(shown_us)
        spread_us = shown_us.copy()
        spread_us[rows] += (self._bytes[indices] + ranks * row_bytes) // SHARE_BYTES
        np.add.at(self._bytes, indices, row_bytes)
        return spread_us

    def drop_before(self, time_us: int) -> None:
        """Stop tracking the instants before this time."""
        first = self._instants_us.searchsorted(time_us)
        self._instants_us = self._instants_us[first:]
        self._bytes = self._bytes[first:]

    def _track_sample(self, shown_us: I64, batch_bytes: int) -> None:
        samples = self._rng.poisson(_SAMPLES_PER_SHARE * batch_bytes / SHARE_BYTES)
        if not samples:
            return
        sampled_us = np.unique(self._rng.choice(shown_us, samples))
        indices = self._instants_us.searchsorted(sampled_us)
        is_new = indices == self._instants_us.searchsorted(sampled_us, side="right")
        self._instants_us = np.insert(self._instants_us, indices[is_new], sampled_us[is_new])
        self._bytes = np.insert(self._bytes, indices[is_new], 0)
