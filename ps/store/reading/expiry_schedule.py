"""Remember which rows expire next, because no block records an expiry until the shard frees the row.

A row's *expiry time* is the last second of the event clock in which it is alive.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.store.reading.inspection import NEVER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import I64, U64

# A listed row takes 16 bytes. A table is read again whenever this many of its rows have expired.
_MOST_ROWS = 1 << 20
_NO_FIDS: U64 = np.empty(0, np.uint64)
_NO_TIMES: I64 = np.empty(0, np.int64)


class ExpirySchedule:
    """The rows of one table that expire before `horizon_s`. Nothing is known about the later ones.

    fids: uint64[n], sorted.
    expiry_s: int64[n], owned by the schedule. It is NEVER_S for a row that is gone.
    """

    def __init__(self, horizon_s: int, fids: U64 = _NO_FIDS, expiry_s: I64 = _NO_TIMES) -> None:
        self.horizon_s = horizon_s
        self.fids = fids
        self.expiry_s = expiry_s

    @property
    def next_expiry_s(self) -> int:
        """A time before which no row expires."""
        return int(self.expiry_s.min(initial=self.horizon_s))

    def update(self, fids: U64, expiry_s: I64) -> None:
        """Record the expiry times of changed rows, which are NEVER_S for removed ones."""
        entries = self.fids.searchsorted(fids)
        is_listed = entries < self.fids.size
        is_listed[is_listed] = self.fids[entries[is_listed]] == fids[is_listed]
        self.expiry_s[entries[is_listed]] = expiry_s[is_listed]

        # A new time is usually a whole TTL away, so lowering the horizon is cheaper than inserting the row.
        self.horizon_s = int(expiry_s[~is_listed].min(initial=self.horizon_s))

    def remove(self, fids: U64) -> None:
        self.update(fids, np.full(fids.size, NEVER_S))

    def take_expired(self, clocks_s: Callable[[U64], I64], latest_s: int) -> U64:
        """Remove and return the rows that have expired.

        clocks_s: Returns the event clock of each ID's shard. No clock is past `latest_s`.
        """
        due = np.flatnonzero(self.expiry_s < latest_s)
        expired = due[self.expiry_s[due] < clocks_s(self.fids[due])]
        self.expiry_s[expired] = NEVER_S
        return self.fids[expired]


class ScheduleBuilder:
    """A collector of the rows that expire first, among all rows of a table."""

    def __init__(self) -> None:
        self._horizon_s = NEVER_S
        self._fids = _NO_FIDS
        self._expiry_s = _NO_TIMES

    def add(self, fids: U64, expiry_s: I64) -> None:
        fids = np.append(self._fids, fids)
        expiry_s = np.append(self._expiry_s, expiry_s)
        if fids.size > _MOST_ROWS:
            first_omitted_s = int(np.partition(expiry_s, _MOST_ROWS)[_MOST_ROWS])
            self._horizon_s = min(self._horizon_s, first_omitted_s)

        is_listed = expiry_s < self._horizon_s
        self._fids = fids[is_listed]
        self._expiry_s = expiry_s[is_listed]

    def build(self) -> ExpirySchedule:
        by_fid = np.argsort(self._fids)
        return ExpirySchedule(self._horizon_s, self._fids[by_fid], self._expiry_s[by_fid])
