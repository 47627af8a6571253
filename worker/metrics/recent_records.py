"""Measure how many of the records that a worker has read lately were quarantined."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from trilith.base.clock import Clock

# The window is measured in time, so that a long clean history stops counting soon, however slow the stream is now.
_WINDOW_S = 30.0
# The window reaches further back until it has this many records, so that one stray record never makes a majority.
_FEWEST_RECORDS = 5
# Batches within this time share one entry, which bounds the memory on a fast stream.
_ENTRY_S = 1.0


class QuarantinedShare(NamedTuple):
    """The share of the recent records that were quarantined, and the reason for the latest of them."""

    share: float
    reason: str


@dataclass(slots=True)
class _Entry:
    began_s: float
    records: int = 0
    quarantined: int = 0


class RecentRecords:
    """The counts of the records of the last half minute, or else of the last few records. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        # Each entry has a record and spans a second, so this length covers both limits of the window.
        self._entries: deque[_Entry] = deque(maxlen=int(_WINDOW_S / _ENTRY_S) + _FEWEST_RECORDS)
        self._reason = ""

    def add(self, records: int, quarantined: int, reason: str) -> None:
        """Count a batch's records. `reason` is that of its last quarantined record, if it has any."""
        if records <= 0:
            return
        now_s = self._clock.monotonic_s()
        with self._lock:
            if not self._entries or now_s - self._entries[-1].began_s >= _ENTRY_S:
                self._entries.append(_Entry(now_s))
            self._entries[-1].records += records
            self._entries[-1].quarantined += min(quarantined, records)
            self._reason = reason or self._reason

    def quarantined_majority(self) -> QuarantinedShare | None:
        """Return the share of quarantined records if it exceeds one half, and otherwise None."""
        since_s = self._clock.monotonic_s() - _WINDOW_S
        records = 0
        quarantined = 0.0
        with self._lock:
            for entry in reversed(self._entries):
                # An older entry only fills the window up to its fewest records.
                wanted = entry.records if entry.began_s >= since_s else _FEWEST_RECORDS - records
                taken = max(0, min(wanted, entry.records))
                records += taken
                quarantined += taken * entry.quarantined / entry.records
            reason = self._reason

        if 2 * quarantined <= max(records, _FEWEST_RECORDS):
            return None
        return QuarantinedShare(quarantined / records, reason)


class RecentQuarantine:
    """Counts examples apart from other records, such as views and catalog updates, so that neither hides the other."""

    def __init__(self, clock: Clock) -> None:
        self.examples = RecentRecords(clock)
        self.others = RecentRecords(clock)

    def quarantined_majority(self) -> QuarantinedShare | None:
        return self.examples.quarantined_majority() or self.others.quarantined_majority()
