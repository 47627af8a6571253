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

# A listed row takes 33 bytes. A table is read again whenever this many of its rows have expired.
_MOST_ROWS = 1 << 20
_NO_FIDS: U64 = np.empty(0, np.uint64)
_NO_TIMES: I64 = np.empty(0, np.int64)


class ExpirySchedule:
    """The rows of one table that expire before `horizon_s`. Nothing is known about the later ones.

    Each call costs only as much as the rows that it gets or returns.
    """

    def __init__(self, horizon_s: int, fids: U64 = _NO_FIDS, expiry_s: I64 = _NO_TIMES) -> None:
        self.horizon_s = horizon_s
        # An entry is an index into these three arrays, which are sorted by ID.
        by_fid = np.argsort(fids)
        self._fids = fids[by_fid]
        self._expiry_s = expiry_s[by_fid]
        self._is_listed = np.ones(fids.size, np.bool_)
        # The entries whose times the clock has not passed, earliest first, and their times.
        self._queue = np.argsort(self._expiry_s)
        self._queue_s = self._expiry_s[self._queue]

    @property
    def next_expiry_s(self) -> int:
        """A time before which no row expires."""
        return int(self._queue_s[:1].min(initial=self.horizon_s))

    def update(self, fids: U64, expiry_s: I64) -> None:
        """Record the expiry times of changed rows."""
        places, entries = self._find(fids)
        has_same_time = self._expiry_s[entries] == expiry_s[places]
        self._is_listed[entries[~has_same_time]] = False

        # A new time is usually a whole TTL away, so lowering the horizon is cheaper than inserting the row.
        unlisted_s = np.delete(expiry_s, places[has_same_time])
        self.horizon_s = int(unlisted_s.min(initial=self.horizon_s))

    def remove(self, fids: U64) -> None:
        _, entries = self._find(fids)
        self._is_listed[entries] = False

    def take_expired(self, clocks_s: Callable[[U64], I64], earliest_s: int, latest_s: int) -> U64:
        """Remove and return the rows that have expired.

        clocks_s: Returns the event clock of each ID's shard. All clocks are from earliest_s to latest_s.
        """
        due = self._queue[: self._queue_s.searchsorted(latest_s)]
        due = due[self._is_listed[due]]
        expired = due[self._expiry_s[due] < clocks_s(self._fids[due])]
        self._is_listed[expired] = False

        passed = self._queue_s.searchsorted(earliest_s)
        self._queue = self._queue[passed:]
        self._queue_s = self._queue_s[passed:]
        return self._fids[expired]

    def _find(self, fids: U64) -> tuple[I64, I64]:
        """Return the indexes of the given IDs that are listed, and their entries."""
        entries = self._fids.searchsorted(fids)
        places = np.flatnonzero(entries < self._fids.size)
        entries = entries[places]
        is_match = (self._fids[entries] == fids[places]) & self._is_listed[entries]
        return places[is_match], entries[is_match]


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
        return ExpirySchedule(self._horizon_s, self._fids, self._expiry_s)
